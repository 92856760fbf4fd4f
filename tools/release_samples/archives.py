"""Samples of the archive in states that a small node doesn't reach, or leaves too soon to be saved."""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from raftkv.archive.eviction import OldestChangesRound
from raftkv.archive.file import ArchiveFile
from raftkv.archive.records import PurgeEvent
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.identity import read_identity
from tools.release_samples import level_4


@contextmanager
def edited_archive(data_dir: Path, target: Path) -> Iterator[ArchiveFile]:
    """Yield a copy of a node's archive, and then save it as ``target``."""
    identity = read_identity(OsFileSystem(), data_dir)
    assert identity is not None
    with tempfile.TemporaryDirectory() as temporary:
        path = Path(shutil.copy(data_dir / "archive.sqlite", temporary))
        with closing(ArchiveFile(path, identity.cluster_id)) as archive:
            yield archive
        shutil.copy(path, target)


def save_with_merged_index(data_dir: Path, target: Path) -> None:
    """Save a node's archive with its key index in the file. A small archive only has that index in memory."""
    with edited_archive(data_dir, target) as archive:
        archive.max_index_memory_bytes = 0
        assert archive.merge_index(), "no merge was due"


def save_with_spared_prefix(data_dir: Path, target: Path) -> None:
    """Save a node's archive after an eviction of its oldest changes, which spares those of small prefixes."""
    with edited_archive(data_dir, target) as archive:
        archive.ensure_open()
        OldestChangesRound(archive).step(archive.size_bytes)
        assert archive.state.complete_span != archive.state.current_span, "nothing was spared"


def save_with_mixed_range(data_dir: Path, target: Path) -> None:
    """Save a node's archive after an eviction that has left stale entries in the file's key index."""
    with edited_archive(data_dir, target) as archive:
        archive.max_index_memory_bytes = 0
        archive.merge_index()
        OldestChangesRound(archive).step(archive.size_bytes)
        assert archive.index.has_mixed_range, "no entries are stale"


def save_with_pending_erasure(data_dir: Path, target: Path) -> None:
    """Save a node's archive at the start of the tenant's erasure, when it still has all its changes."""
    with edited_archive(data_dir, target) as archive:
        archive.ensure_open()
        revision = archive.state.current_span.until_revision + 1
        archive.write([PurgeEvent(b"", revision, level_4.TENANT.encode())], revision)
