"""Tests for ``scripts/release.py``, run in a temporary Git repository."""

import re
import shutil
from functools import partial
from pathlib import Path

import pytest

from scripts import release as script
from scripts.release import (
    API_TESTS,
    CHANGELOG,
    REPOSITORY,
    VERSION_PREFIXES,
    ReleaseError,
    find_release_commit,
    git,
    list_releases,
    previous_release,
)

LOG = "# Changelog\n\n## Unreleased\n\n### Added\n\n- Locks.\n"
VERSION = "raftkv/base/version.py"


def write_samples(repository: Path, directory: Path) -> None:
    """Write a fake sample that records the version, instead of running nodes."""
    directory.mkdir(parents=True)
    shutil.copy(repository / VERSION, directory / "wal.log")


release = partial(script.release, write_samples=write_samples)


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    for name in (*VERSION_PREFIXES, *API_TESTS):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(REPOSITORY / name, tmp_path / name)
    (tmp_path / ".gitignore").write_text("*.log\n")
    (tmp_path / CHANGELOG).write_text(LOG)
    git(tmp_path, "init", "--quiet")
    git(tmp_path, "config", "user.name", "Ada")
    git(tmp_path, "config", "user.email", "ada@example.com")
    git(tmp_path, "add", "--all")
    git(tmp_path, "commit", "--quiet", "--message", "First")
    return tmp_path


def test_release_creates_tagged_commit_and_requires_changelog_entry_and_higher_version(
    repository: Path,
) -> None:
    release(repository, "0.1.0", dry_run=False)
    assert git(repository, "show", "--format=%s", "--no-patch", "v0.1.0^{commit}") == "Release 0.1.0"
    log = (repository / CHANGELOG).read_text()
    assert log.startswith("# Changelog\n\n## Unreleased\n\n## 0.1.0 - 20")
    with pytest.raises(ReleaseError, match="nothing under Unreleased"):
        release(repository, "0.2.0", dry_run=False)
    (repository / CHANGELOG).write_text(log.replace("## Unreleased\n", "## Unreleased\n\n- Leases.\n"))
    git(repository, "commit", "--quiet", "--all", "--message", "Second")
    for version in ("0.1.0", "0.0.9", "0.2"):
        with pytest.raises(ReleaseError):
            release(repository, version, dry_run=False)
    release(repository, "0.10.0", dry_run=False)
    assert list_releases(repository) == ["0.1.0", "0.10.0"]
    assert '__version__ = "0.10.0"' in (repository / VERSION).read_text()


def test_dry_run_leaves_repository_unchanged(repository: Path) -> None:
    release(repository, "0.2.0", dry_run=True)
    assert (git(repository, "status", "--porcelain"), list_releases(repository)) == ("", [])


def test_release_is_rejected_with_uncommitted_changes(repository: Path) -> None:
    (repository / "notes.txt").touch()
    with pytest.raises(ReleaseError, match=r"notes\.txt"):
        release(repository, "0.2.0", dry_run=False)
    assert list_releases(repository) == []


def test_release_sets_version_in_helm_chart_and_samples(repository: Path) -> None:
    release(repository, "7.8.9", dry_run=False)
    assert "version: 7.8.9\nappVersion: 7.8.9\n" in git(repository, "show", "HEAD:deploy/chart/Chart.yaml")
    assert "\nimage: raftkv:7.8.9\n" in git(repository, "show", "HEAD:deploy/chart/values.yaml")
    assert '__version__ = "7.8.9"' in git(repository, "show", "HEAD:tests/releases/7.8.9/wal.log")


@pytest.mark.parametrize("path", API_TESTS)
@pytest.mark.parametrize("variable", ["ADDED_FIELDS", "WITHDRAWN_FIELDS"])
def test_release_sets_version_in_pages_and_forgets_listed_fields(
    repository: Path, path: str, variable: str
) -> None:
    test = repository / path
    test.write_text(variable + ': set[str] = {\n    "GET /v1/kv/{key}: str",\n}\nOTHER = {1}\n')
    git(repository, "commit", "--quiet", "--all", "--message", "Second")
    release(repository, "7.8.9", dry_run=False)
    assert test.read_text() == variable + ": set[str] = set()\nOTHER = {1}\n"
    assert "\nVersion 7.8.9 has" in (repository / "README.md").read_text()
    assert "raftkv is at version 7.8.9," in (repository / "docs/why.md").read_text()
    for name in ("docs/operations/kubernetes.md", "tools/e2e/chart.py"):
        assert set(re.findall(r"/raftkv:([\d.]+)", (repository / name).read_text())) == {"7.8.9", "7.8.10"}


def test_release_commit_is_found_after_its_tag_is_deleted(repository: Path) -> None:
    release(repository, "0.1.0", dry_run=False)
    commit = git(repository, "rev-parse", "HEAD")
    git(repository, "tag", "--delete", "v0.1.0")
    log = repository / CHANGELOG
    log.write_text(log.read_text().replace("## Unreleased\n", "## Unreleased\n\n- Leases.\n"))
    git(repository, "commit", "--quiet", "--all", "--message", "Second")
    assert find_release_commit(repository, "0.1.0") == commit
    with pytest.raises(ReleaseError, match="above the last release"):
        release(repository, "0.1.0", dry_run=False)


def test_previous_release_skips_latest_release_until_code_changes(repository: Path) -> None:
    release(repository, "0.1.0", dry_run=False)
    log = repository / CHANGELOG
    log.write_text(log.read_text().replace("## Unreleased\n", "## Unreleased\n\n- Leases.\n"))
    git(repository, "commit", "--quiet", "--all", "--message", "Second")
    release(repository, "0.2.0", dry_run=False)
    git(repository, "tag", "--delete", "v0.1.0", "v0.2.0")
    assert previous_release(repository) == "0.1.0"

    log.write_text(log.read_text().replace("Leases", "Leases with a TTL"))
    git(repository, "commit", "--quiet", "--all", "--message", "Third")
    assert previous_release(repository) == "0.1.0"

    code = repository / VERSION
    code.write_text(f"{code.read_text()}\nLIMIT = 1\n")
    assert previous_release(repository) == "0.2.0"


def test_release_commit_lookup_in_shallow_clone_fails_with_unshallow_hint(repository: Path) -> None:
    release(repository, "0.1.0", dry_run=False)
    git(repository, "commit", "--quiet", "--allow-empty", "--message", "Second")
    git(repository, "clone", "--quiet", "--depth=1", repository.as_uri(), "shallow")
    with pytest.raises(ReleaseError, match="git fetch --unshallow"):
        find_release_commit(repository / "shallow", "0.1.0")


def test_previous_release_fails_in_source_archive_inside_another_repository(repository: Path) -> None:
    release(repository, "0.1.0", dry_run=False)
    git(repository, "checkout-index", "--all", "--prefix=archive/")
    with pytest.raises(ReleaseError, match="source archive"):
        previous_release(repository / "archive")


def test_failed_sample_generation_leaves_repository_unchanged(repository: Path) -> None:
    # The repository has no scripts to run nodes with.
    with pytest.raises(ReleaseError, match="samples"):
        script.release(repository, "7.8.9", dry_run=False)
    assert (git(repository, "status", "--porcelain"), list_releases(repository)) == ("", [])


def test_failed_commit_leaves_repository_unchanged(repository: Path) -> None:
    git(repository, "config", "user.name", "")
    with pytest.raises(ReleaseError, match="git commit"):
        release(repository, "7.8.9", dry_run=False)
    assert (git(repository, "status", "--porcelain", "--ignored"), list_releases(repository)) == ("", [])
