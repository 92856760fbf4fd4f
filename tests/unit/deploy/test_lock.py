"""``requirements.lock``, which ``scripts/lock`` writes, has the versions for development and the image."""

from __future__ import annotations

import re
import tomllib
from itertools import chain
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

ROOT = Path(__file__).parents[3]
LOCK = (ROOT / "requirements.lock").read_text()


def test_the_locked_versions_are_those_that_raftkv_supports() -> None:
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
def test_only_intel_macs_get_older_versions(name: str, first_without_wheel: str) -> None:
    pins = [Requirement(line) for line in re.findall(rf"^({name}==.*) \\", LOCK, re.MULTILINE)]

    def locked_version(system: str, machine: str) -> Version:
        platform = {"sys_platform": system, "platform_machine": machine}
        (pin,) = (pin for pin in pins if pin.marker is None or pin.marker.evaluate(platform))
        return Version(str(pin.specifier).removeprefix("=="))

    assert locked_version("darwin", "x86_64") < Version(first_without_wheel)
    assert locked_version("linux", "x86_64") >= Version(first_without_wheel)


def test_it_works_with_any_mirror() -> None:
    assert "://" not in LOCK
