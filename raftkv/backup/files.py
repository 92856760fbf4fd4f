"""Fills the data directories of new clusters, from a backup or from a surviving node.

It needs the storage, which is slow to import. So commands import it only when they run.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from raftkv.backup.parts import BackupPart
from raftkv.cli.output import Failure
from raftkv.cli.progress import bar
from raftkv.config import Address, Config, parse_cluster
from raftkv.consensus.types import NodeId
from raftkv.kv.machine.restore import initial_chunks, unused_revision
from raftkv.kv.store.row import MAX_REVISION
from raftkv.storage.backup import BackupSummary, backup_chunks
from raftkv.storage.bootstrap import begin_log, check_empty, write_starting_data
from raftkv.storage.datadir import lock_data_dir
from raftkv.storage.disk import OsFiles
from raftkv.storage.identity import random_id

if TYPE_CHECKING:
    from raftkv.server.bootstrap.force_new_cluster import Survivor

_EXACT_BELOW = 1 << 53  # for JSON readers that only have floats


def bootstrap_config(node_id: str, data_dir: Path, cluster: str) -> Config:
    """From ``--id``, ``--data-dir`` and ``--cluster``. Raises ``StartError``."""
    nowhere = Address("127.0.0.1", 1)  # not used here
    return Config(NodeId(node_id), data_dir, nowhere, nowhere, parse_cluster(cluster))


def first_revision(known: int, bump_revision: int | None) -> int:
    """Of a new cluster with the data of revision ``known``. Raises ``Failure``."""
    revision = unused_revision(known, time.time()) if bump_revision is None else known + bump_revision
    if revision > MAX_REVISION:
        raise Failure(f"revision {known} can't be raised by {revision - known}")
    if known < _EXACT_BELOW <= revision:
        raise Failure(
            f"revision {known} can't be raised to {revision}: JavaScript rounds numbers from 2^53 on"
        )
    return revision


@contextmanager
def locked(data_dir: Path) -> Iterator[None]:
    """No node can use it within the block. Raises ``StartError``."""
    lock = lock_data_dir(OsFiles(), data_dir)
    try:
        yield
    finally:
        lock.release()


def prepare_from_backup(
    config: Config, part: BackupPart, summary: BackupSummary, output: str, *, revision: int, by_clock: bool
) -> str:
    """Fill the data directory, which must be empty. Returns the checksum of the data that the node starts
    with. Raises ``StartError``.

    NB: a first ``revision`` that was taken ``by_clock`` differs from member to member, so it isn't part of
    that data. The initial members agree on one when they create the cluster.
    """
    files = OsFiles()
    with bar("bytes written", summary.size_bytes, output) as advance, locked(config.data_dir):

        def chunks() -> Iterator[bytes]:
            for chunk in backup_chunks(part.path, part.open(), summary.digest):
                yield chunk
                advance(len(chunk))

        check_empty(files, config.data_dir)
        identity = write_starting_data(
            files,
            config.data_dir,
            config.node_id,
            last=summary.meta,
            cluster_ids=summary.cluster_ids,
            chunks=initial_chunks(chunks(), 0 if by_clock else revision),
            min_revision=revision if by_clock else 0,
        )
    assert identity.starting_data is not None
    return identity.starting_data.checksum


def create_from(config: Config, survivor: Survivor, revision: int) -> str:
    """Fill the data directory with what ``survivor`` has, and create the cluster there, at ``revision``.
    Returns its id. Raises ``StartError``.
    """
    from raftkv.server.bootstrap.rules import make_beginning, own_initial_member  # noqa: PLC0415 - needs an extra

    files, directory, previous = OsFiles(), config.data_dir, survivor.cluster_ids
    cluster_id, chunks = random_id(files), initial_chunks(survivor.machine.export(), revision)
    with locked(directory):
        check_empty(files, directory)
        identity = write_starting_data(
            files, directory, config.node_id, last=survivor.last, cluster_ids=previous, chunks=chunks
        )
        beginning = make_beginning([own_initial_member(config, identity)], cluster_id, previous)
        begin_log(files, directory, identity, beginning)
    return cluster_id
