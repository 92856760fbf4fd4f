"""Tests for ``requirements.lock``, in which ``scripts/lock`` pins versions for development and the image."""

import re
import tomllib
from itertools import chain
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

ROOT = Path(__file__).parents[3]
LOCK = (ROOT / "requirements.lock").read_text()


@pytest.mark.slow
def test_every_pyproject_requirement_is_pinned_to_allowed_version() -> None:
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    project = settings["project"]
    groups = settings["dependency-groups"]
    wanted = chain(project["dependencies"], *project["optional-dependencies"].values(), *groups.values())
    for requirement in map(Requirement, wanted):
        versions = re.findall(rf"^{requirement.name}==(\S+)", LOCK, re.MULTILINE)
        assert versions or requirement.name == "raftkv", f"{requirement} isn't locked: run ./scripts/lock"
        for version in versions:
            assert version in requirement.specifier, f"{requirement.name} {version}: run ./scripts/lock"


@pytest.mark.parametrize(("name", "first_without_wheel"), [("bcrypt", "5.1"), ("cryptography", "49")])
def test_intel_macs_get_older_bcrypt_and_cryptography_pins_than_linux(
    name: str, first_without_wheel: str
) -> None:
    pins = [Requirement(line) for line in re.findall(rf"^({name}==.*) \\", LOCK, re.MULTILINE)]

    def locked_version(system: str, machine: str) -> Version:
        platform = {"sys_platform": system, "platform_machine": machine}
        (pin,) = (pin for pin in pins if pin.marker is None or pin.marker.evaluate(platform))
        return Version(str(pin.specifier).removeprefix("=="))

    assert locked_version("darwin", "x86_64") < Version(first_without_wheel)
    assert locked_version("linux", "x86_64") >= Version(first_without_wheel)


def test_lock_file_contains_no_urls() -> None:
    """The file must work with any package mirror."""
    assert "://" not in LOCK
