"""``restore``: populates the data directories of a new cluster from a backup.

A sharded store consists of several clusters, called *groups*. A backup has one snapshot (*part*) per cluster,
and each call restores one part.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import Any

from raftkv.backup.errors import BackupError, BadArgument, translate_node_errors
from raftkv.backup.locations import parse_local_path
from raftkv.backup.parts import BackupPart, find_backup_part, verify_part
from raftkv.backup.progress import Progress, track_progress
from raftkv.backup.source import open_backup
from raftkv.base.platforms import require_unix
from raftkv.config import Address, Config, parse_cluster_members
from raftkv.consensus.types import NodeId
from raftkv.state_machine.engine.restore import choose_unused_revision, convert_for_new_cluster
from raftkv.state_machine.store.row import MAX_REVISION
from raftkv.storage.backup import BackupSummary, build_promotion_warnings, read_backup_chunks
from raftkv.storage.bootstrap import check_directory_empty, write_restored_data
from raftkv.storage.datadir import lock_data_dir
from raftkv.storage.disk import OsFileSystem

# JSON parsers that represent all numbers as floats lose integer precision from this value on.
_EXACT_FLOAT_LIMIT = 1 << 53


def restore(
    source: str | Path,
    data_dir: str | Path,
    *,
    node_id: str,
    cluster: str,
    group: str | None = None,
    moment: datetime | None = None,
    bump_revision: int | None = None,
    dry_run: bool = False,
    progress: Progress | None = None,
) -> dict[str, Any]:
    """Restore a backup into the data directory of one initial member of a new cluster.

    Call this for each member, with its own ``data_dir`` and ``node_id`` but otherwise the same settings.
    Requires Linux or macOS.

    Args:
        source: The path or S3 URL of a backup file, or of a continuous backup.
        data_dir: The node's data directory. It must be empty or missing.
        node_id: The id of the node.
        cluster: The ids and peer addresses of all initial members, as ``n1=HOST:PORT,n2=HOST:PORT``.
        group: The group to restore, if the store is sharded. Defaults to the backup's first group.
        moment: The timezone-aware time to restore from a continuous backup. Defaults to the latest.
        bump_revision: How many revisions to skip: more than were used since the backup. If None, the first
            revision is derived from the clock.
        dry_run: Whether to only check the arguments and the group's snapshot, leaving ``data_dir`` unchanged.
        progress: A callback for progress updates.

    Returns:
        The ``checksum`` of the node's data (None in a dry run), which must be the same on all members, the
        first ``revision``, a description of the ``backup``, and a list of ``warnings``.

    Raises:
        BackupError: The backup is corrupt, the directory isn't empty, or an argument is invalid.
    """
    require_unix("A restore")
    with translate_node_errors():
        config = build_bootstrap_config(node_id, parse_local_path(data_dir), cluster)
        if config.data_dir.is_dir():
            check_directory_empty(OsFileSystem(), config.data_dir)
    with open_backup(source, moment, progress) as backup:
        part = find_backup_part(backup.display_path, backup.file, group)
        verified = verify_part(part, progress)
        if group not in (None, verified.group):
            reason = (
                f"contains only group {verified.group}" if verified.group else "is from an unsharded store"
            )
            raise BackupError(f"{source} has no group {group}: it {reason}")
        first_revision = choose_first_revision(verified.inspector.revision, bump_revision)
        checksum = None
        if not dry_run:
            checksum = populate_data_dir(
                config,
                part,
                verified.summary,
                progress,
                revision=first_revision,
                is_clock_revision=bump_revision is None,
            )
    return {
        "node": node_id,
        "group": verified.group,
        "data_dir": str(data_dir),
        "checksum": checksum,
        "revision": first_revision,
        "dry_run": dry_run,
        "backup": backup.describe() | verified.describe(),
        "warnings": build_promotion_warnings(verified.summary.membership, config.cluster),
    }


def build_bootstrap_config(node_id: str, data_dir: Path, cluster: str) -> Config:
    """Build the minimal ``Config`` needed to initialize a data directory. Raises ``FatalNodeError``."""
    # ``Config`` requires addresses, but a restore doesn't use them.
    unused_address = Address("127.0.0.1", 1)
    if not (members := parse_cluster_members(cluster)):
        raise BadArgument("--cluster is empty: give ID=HOST:PORT for each member, separated by commas")
    return Config(NodeId(node_id), data_dir, unused_address, unused_address, members)


def choose_first_revision(data_revision: int, bump_revision: int | None) -> int:
    """Return the first revision for a new cluster whose data is at ``data_revision``.

    The new cluster skips ahead, to avoid reusing revisions that the old cluster issued after the backup. It
    skips ``bump_revision`` revisions or, if that is None, to a revision derived from the clock. Raises
    ``BackupError``.
    """
    if bump_revision is not None and bump_revision < 0:
        raise BackupError(f"bump_revision must not be negative, got {bump_revision}")
    revision = (
        choose_unused_revision(data_revision, time.time())
        if bump_revision is None
        else data_revision + bump_revision
    )
    if revision > MAX_REVISION:
        raise BackupError(f"revision {data_revision} can't be raised by {revision - data_revision}")
    if data_revision < _EXACT_FLOAT_LIMIT <= revision:
        raise BackupError(
            f"revision {data_revision} can't be raised to {revision}: JavaScript rounds numbers from 2^53 on"
        )
    return revision


@contextmanager
def hold_data_dir_lock(data_dir: Path) -> Iterator[None]:
    """Lock a data directory, so that no node can use it within the block. Raises ``FatalNodeError``."""
    lock = lock_data_dir(OsFileSystem(), data_dir)
    try:
        yield
    finally:
        lock.release()


def populate_data_dir(
    config: Config,
    part: BackupPart,
    summary: BackupSummary,
    progress: Progress | None,
    *,
    revision: int,
    is_clock_revision: bool,
) -> str:
    """Write a backup part to an empty data directory, and return the checksum of the node's restored data.

    ``revision`` is the new cluster's first revision. Where it is stored depends on ``is_clock_revision``:

    - False: all members have the same revision, so it is written into the checksummed data.
    - True: each member derived it from its own clock, so it is stored as a minimum outside that data. The
      initial members agree on one revision when they bootstrap the cluster.

    Raises ``FatalNodeError``.
    """
    file_system = OsFileSystem()
    with (
        track_progress(progress, "bytes written", summary.size_bytes) as advance,
        hold_data_dir_lock(config.data_dir),
    ):

        def read_chunks() -> Iterator[bytes]:
            for chunk in read_backup_chunks(part.display_path, part.open(), summary.digest):
                yield chunk
                advance(len(chunk))

        check_directory_empty(file_system, config.data_dir)
        identity = write_restored_data(
            file_system,
            config.data_dir,
            config.node_id,
            last_entry=summary.meta,
            cluster_ids=summary.cluster_ids,
            # ``revision`` goes either into the data (``chunks``) or next to it. The other place gets a
            # ``min_revision`` of 0, which has no effect.
            chunks=convert_for_new_cluster(read_chunks(), min_revision=0 if is_clock_revision else revision),
            min_revision=revision if is_clock_revision else 0,
        )
    assert identity.starting_data is not None
    return identity.starting_data.checksum
