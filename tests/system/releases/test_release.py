"""``scripts/release.py``, in a repository of its own."""

from __future__ import annotations

from pathlib import Path

import pytest

from scripts.release import CHANGELOG, VERSION, ReleaseError, git, release, released

LOG = "# Changelog\n\n## Unreleased\n\n### Added\n\n- Locks.\n"


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    (tmp_path / "raftkv").mkdir()
    (tmp_path / VERSION).write_text('"""raftkv"""\n\n__version__ = "0.1.0"\n')
    (tmp_path / CHANGELOG).write_text(LOG)
    git(tmp_path, "init", "--quiet")
    git(tmp_path, "config", "user.name", "Ada")
    git(tmp_path, "config", "user.email", "ada@example.com")
    git(tmp_path, "add", "--all")
    git(tmp_path, "commit", "--quiet", "--message", "First")
    return tmp_path


def test_a_release_is_a_commit_with_a_tag(repository: Path) -> None:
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
    assert released(repository) == ["0.1.0", "0.10.0"]
    assert '__version__ = "0.10.0"' in (repository / VERSION).read_text()


def test_a_dry_run_changes_nothing(repository: Path) -> None:
    release(repository, "0.2.0", dry_run=True)
    assert (git(repository, "status", "--porcelain"), released(repository)) == ("", [])


def test_uncommitted_changes_are_refused(repository: Path) -> None:
    (repository / "notes.txt").touch()
    with pytest.raises(ReleaseError, match=r"notes\.txt"):
        release(repository, "0.2.0", dry_run=False)
    assert released(repository) == []
