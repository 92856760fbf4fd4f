"""``requirements.lock``, which ``scripts/lock`` writes, has the versions for development and the image."""

from __future__ import annotations

import re
import tomllib
from itertools import chain
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).parents[3]
LOCK = (ROOT / "requirements.lock").read_text()


def test_the_locked_versions_are_those_that_raftkv_supports() -> None:
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    project, groups = settings["project"], settings["dependency-groups"]
    wanted = chain(project["dependencies"], *project["optional-dependencies"].values(), *groups.values())
    for requirement in map(Requirement, wanted):
        versions = re.findall(rf"^{requirement.name}==(\S+)", LOCK, re.MULTILINE)
        assert versions or requirement.name == "raftkv", f"{requirement} isn't locked: run ./scripts/lock"
        for version in versions:
            assert version in requirement.specifier, f"{requirement.name} {version}: run ./scripts/lock"


def test_it_works_with_any_mirror() -> None:
    assert "://" not in LOCK
