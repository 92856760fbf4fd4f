#!/usr/bin/env python3
"""Make a release: set the version, date the changelog, commit and tag. Nothing is pushed."""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
from datetime import UTC, datetime
from difflib import unified_diff
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[1]
VERSION = "raftkv/__init__.py"
CHANGELOG = "CHANGELOG.md"
UNRELEASED = "## Unreleased\n"


class ReleaseError(Exception):
    """The release can't be made. The message is shown to the user."""


def number(version: str) -> tuple[int, ...]:
    """For comparisons. Raises ``ReleaseError``."""
    if re.fullmatch(r"\d+\.\d+\.\d+", version) is None:
        raise ReleaseError(f"a version is three numbers, such as 0.2.0, not {version!r}")
    return tuple(map(int, version.split(".")))


def released(repository: Path) -> list[str]:
    """The versions with a tag, oldest first."""
    tags = git(repository, "tag", "--list", "v*").split()
    return sorted((tag[1:] for tag in tags if re.fullmatch(r"v\d+\.\d+\.\d+", tag)), key=number)


def changes(repository: Path, version: str, day: str) -> dict[str, tuple[str, str]]:
    """The old and new text of each file that the release changes. Raises ``ReleaseError``."""
    source, log = ((repository / name).read_text("utf-8") for name in (VERSION, CHANGELOG))
    notes = log.partition(UNRELEASED)[2].split("\n## ")[0].strip()
    if not notes:
        raise ReleaseError(f"{CHANGELOG} has nothing under Unreleased: say what users and operators notice")
    return {
        VERSION: (source, re.sub(r'__version__ = ".*"', f'__version__ = "{version}"', source)),
        CHANGELOG: (log, log.replace(UNRELEASED, f"{UNRELEASED}\n## {version} - {day}\n", 1)),
    }


def release(repository: Path, version: str, *, dry_run: bool) -> None:
    """Raises ``ReleaseError`` if the release can't be made. Then nothing was changed."""
    wanted, before = number(version), released(repository)
    if before and wanted <= number(before[-1]):
        raise ReleaseError(f"{version} must be above the last release, {before[-1]}")
    if dirty := git(repository, "status", "--porcelain"):
        raise ReleaseError(f"commit or remove these changes first:\n{dirty}")
    edits = changes(repository, version, f"{datetime.now(UTC):%Y-%m-%d}")
    for name, (old, new) in edits.items():
        if old != new:
            print("".join(unified_diff(old.splitlines(True), new.splitlines(True), name, name, n=1)))
    if dry_run:
        print(f"Dry run: nothing was changed. The tag would be v{version}.")
        return
    for name, (_, new) in edits.items():
        (repository / name).write_text(new, "utf-8")
    git(repository, "commit", "--quiet", "--all", "--message", f"Release {version}")
    git(repository, "tag", "--annotate", f"v{version}", "--message", f"raftkv {version}")
    print(f"Tagged v{version}. Build it with ./scripts/e2e packages, and push the commit and the tag.")


def git(repository: Path, *arguments: str) -> str:
    done = subprocess.run(["git", "-C", repository, *arguments], capture_output=True, text=True, check=False)
    if done.returncode:
        raise ReleaseError(f"git {arguments[0]}: {done.stderr.strip()}")
    return done.stdout.rstrip()


def main() -> None:
    parser = argparse.ArgumentParser(prog="release.py", description=__doc__)
    parser.add_argument("version", help="such as 0.2.0")
    parser.add_argument("--dry-run", action="store_true", help="show what would be changed")
    options = parser.parse_args()
    try:
        release(REPOSITORY, options.version, dry_run=options.dry_run)
    except ReleaseError as error:
        sys.exit(f"FAIL: {error}")


if __name__ == "__main__":
    main()
