#!/usr/bin/env python3
"""Make a release: set the version, date the changelog, save samples of the file formats, commit and tag.

Nothing is pushed.
"""

import argparse
import re
import subprocess
import sys
from collections.abc import Callable
from datetime import UTC, datetime
from difflib import unified_diff
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[1]
# Files that contain the version -> a regex for the text before the version.
VERSION_PREFIXES = {
    "raftkv/base/version.py": '^__version__ = "',
    "deploy/chart/Chart.yaml": "^version: |^appVersion: ",
    "deploy/chart/values.yaml": "^image: raftkv:",
    "README.md": "^Version ",
    "docs/why.md": "raftkv is at version ",
    "docs/operations/kubernetes.md": "/raftkv:",
    "tools/e2e/chart.py": "/raftkv:",
}
# They list the fields that were added or withdrawn since the last release.
API_TESTS = ("tests/unit/releases/test_group_responses.py", "tests/unit/releases/test_openapi.py")
FIELD_LIST = re.compile(r"^(\w+_FIELDS: set\[str\] = )\{.*?\}$", re.MULTILINE | re.DOTALL)
PACKAGE = "raftkv"
SAMPLES = "tests/releases"
CHANGELOG = "CHANGELOG.md"
UNRELEASED = "## Unreleased\n"


class ReleaseError(Exception):
    """The release can't be made. The message is shown to the user."""


def parse_version(version: str) -> tuple[int, ...]:
    """Parse a version into a comparable tuple. Raises ``ReleaseError``."""
    if re.fullmatch(r"\d+\.\d+\.\d+", version) is None:
        raise ReleaseError(f"a version is three numbers, such as 0.2.0, not {version!r}")
    return tuple(map(int, version.split(".")))


def list_releases(repository: Path) -> list[str]:
    """Return the versions that have a section in the changelog or a tag, oldest first."""
    logged = re.findall(r"^## (\d+\.\d+\.\d+) - ", (repository / CHANGELOG).read_text("utf-8"), re.MULTILINE)
    tagged = re.findall(r"^v(\d+\.\d+\.\d+)$", git(repository, "tag", "--list"), re.MULTILINE)
    return sorted({*logged, *tagged}, key=parse_version)


def find_release_commit(repository: Path, version: str) -> str:
    """Return the commit that made a release. A checkout may lack its tag. Raises ``ReleaseError``."""
    # NB: a shallow clone's oldest commit appears to add the whole changelog, so match the message too.
    conditions = f"-S## {version} - ", "--fixed-strings", f"--grep=Release {version}"
    commits = git(repository, "log", "--format=%H", *conditions, "--", CHANGELOG).split()
    if not commits:
        raise ReleaseError(
            f'the history lacks the commit "Release {version}". In a shallow clone, run git fetch --unshallow'
        )
    return commits[-1]


def previous_release(repository: Path) -> str:
    """Return the release to upgrade from when testing the checkout. Raises ``ReleaseError``.

    Skip the latest release if the checkout's code is identical, because comparing the two would show nothing.
    """
    if not (repository / ".git").exists():
        raise ReleaseError("a source archive lacks the code of earlier releases. Use a git clone")
    versions = list_releases(repository)
    last = find_release_commit(repository, versions[-1])
    is_changed = git(repository, "diff", "--name-only", last, "--", PACKAGE)
    return versions[-1] if is_changed else versions[-2]


def plan_edits(repository: Path, version: str, day: str) -> dict[str, tuple[str, str]]:
    """Return the old and new text of each file that the release changes. Raises ``ReleaseError``."""
    log = (repository / CHANGELOG).read_text("utf-8")
    if not log.partition(UNRELEASED)[2].split("\n## ")[0].strip():
        raise ReleaseError(f"{CHANGELOG} has nothing under Unreleased: say what users and operators notice")
    edits = {CHANGELOG: (log, log.replace(UNRELEASED, f"{UNRELEASED}\n## {version} - {day}\n", 1))}
    for name, prefix_pattern in VERSION_PREFIXES.items():
        old = (repository / name).read_text("utf-8")
        edits[name] = old, set_version(name, old, prefix_pattern, version)
    for name in API_TESTS:
        old = (repository / name).read_text("utf-8")
        edits[name] = old, FIELD_LIST.sub(r"\1set()", old)
    return edits


def set_version(name: str, text: str, prefix_pattern: str, version: str) -> str:
    """Replace the versions in the text of the file ``name``. Raises ``ReleaseError`` if it has none.

    A version that differs from the file's first one is the target of an upgrade, and becomes the next patch.
    """
    pattern = re.compile(rf"({prefix_pattern})(\d+\.\d+\.\d+)", re.MULTILINE)
    if (first := pattern.search(text)) is None:
        raise ReleaseError(f"{name} has no version where this script expects one")
    major, minor, patch = parse_version(version)
    next_patch = f"{major}.{minor}.{patch + 1}"
    return pattern.sub(lambda match: match[1] + (version if match[2] == first[2] else next_patch), text)


def write_format_samples(repository: Path, directory: Path) -> None:
    """Use the checkout's code to write samples of the file formats and the API to ``directory``."""
    script = '. scripts/venv.sh; ensure_venv dev; run_python -m tools.release_files "$1"'
    if subprocess.run(
        ["bash", "-c", script, "release.py", directory], cwd=repository, check=False
    ).returncode:
        raise ReleaseError("the samples of the file formats can't be written, see above. Nothing was changed")


def release(
    repository: Path,
    version: str,
    *,
    dry_run: bool,
    write_samples: Callable[[Path, Path], None] = write_format_samples,
) -> None:
    """Make the release. Raises ``ReleaseError`` if it can't be made."""
    new_version = parse_version(version)
    releases = list_releases(repository)
    if releases and new_version <= parse_version(releases[-1]):
        raise ReleaseError(f"{version} must be above the last release, {releases[-1]}")
    if dirty := git(repository, "status", "--porcelain"):
        raise ReleaseError(f"commit or remove these changes first:\n{dirty}")
    edits = plan_edits(repository, version, f"{datetime.now(UTC):%Y-%m-%d}")
    for name, (old, new) in edits.items():
        if old != new:
            print("".join(unified_diff(old.splitlines(True), new.splitlines(True), name, name, n=1)))
    samples = f"{SAMPLES}/{version}"
    if dry_run:
        print(f"Dry run: nothing was changed. The release would write {samples}, and be tagged v{version}.")
        return
    try:
        for name, (_, new) in edits.items():
            (repository / name).write_text(new, "utf-8")
        write_samples(repository, repository / samples)

        # Without --force, a rule that ignores files such as *.log would leave out samples.
        git(repository, "add", "--all", "--force", "--", samples)
        git(repository, "commit", "--quiet", "--all", "--message", f"Release {version}")
    except BaseException:
        git(repository, "restore", "--", *edits)
        git(repository, "rm", "--quiet", "-r", "--force", "--ignore-unmatch", "--", samples)
        raise
    git(repository, "tag", "--annotate", f"v{version}", "--message", f"raftkv {version}")
    print(f"Tagged v{version}. Build it with ./scripts/e2e packages, and push the commit and the tag.")


def git(repository: Path, *arguments: str) -> str:
    result = subprocess.run(
        ["git", "-C", repository, *arguments], capture_output=True, text=True, check=False
    )
    if result.returncode:
        raise ReleaseError(f"git {arguments[0]}: {result.stderr.strip()}")
    return result.stdout.rstrip()


def main() -> None:
    parser = argparse.ArgumentParser(prog="release.py", description=__doc__)
    parser.add_argument("version", help="the version to release, such as 0.2.0")
    parser.add_argument("--dry-run", action="store_true", help="show what would be changed")
    options = parser.parse_args()
    try:
        release(REPOSITORY, options.version, dry_run=options.dry_run)
    except ReleaseError as error:
        sys.exit(f"FAIL: {error}")


if __name__ == "__main__":
    main()
