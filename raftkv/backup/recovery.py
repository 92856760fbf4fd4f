"""Creates a new cluster of one node from the data of a surviving node. It needs the extra "server"."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from raftkv.backup.errors import BackupError, start_errors_translated
from raftkv.backup.files import bootstrap_config, first_revision, locked
from raftkv.config import Config
from raftkv.server.bootstrap.force_new_cluster import SurvivingNodeState, read_surviving_node
from raftkv.server.bootstrap.rules import build_local_member, build_new_cluster
from raftkv.state_machine.engine.restore import convert_for_new_cluster
from raftkv.storage.bootstrap import check_directory_empty, initialize_log, write_seed_data
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.identity import random_id


class Recovery(NamedTuple):
    """The result of ``recover``.

    Attributes:
        survivor: The data of the surviving node.
        revision: The revision after which the new cluster continues.
        cluster_id: The id of the new cluster, or None after a dry run.
    """

    survivor: SurvivingNodeState
    revision: int
    cluster_id: str | None


def recover(
    data_dir: Path,
    new_data_dir: Path,
    *,
    node_id: str,
    cluster: str,
    bump_revision: int | None,
    dry_run: bool,
    allow_shortened_log: bool = False,
) -> Recovery:
    """Create a cluster in ``new_data_dir`` from the stopped node in ``data_dir``, which isn't changed.

    ``cluster`` must name only ``node_id``. ``allow_shortened_log`` accepts a log that has lost its end, and
    with it acknowledged writes. Other arguments are as for ``restore``. Raises ``BackupError``.
    """
    with start_errors_translated(), locked(data_dir):
        survivor = read_surviving_node(OsFileSystem(), data_dir, allow_shortened_log=allow_shortened_log)
        revision = first_revision(survivor.machine.store.revision, bump_revision)
        if not survivor.last_applied.index:
            raise BackupError(f"{data_dir}: the log of this node is empty, so there is nothing to recover")
        config = bootstrap_config(node_id, new_data_dir, cluster)
        return Recovery(survivor, revision, None if dry_run else _create_from(config, survivor, revision))


def _create_from(config: Config, survivor: SurvivingNodeState, revision: int) -> str:
    """Fill the data directory with the survivor's data, and create a cluster there. Returns its id."""
    files = OsFileSystem()
    directory = config.data_dir
    previous = survivor.cluster_ids
    cluster_id = random_id(files)
    chunks = convert_for_new_cluster(survivor.machine.export(), revision)
    with locked(directory):
        check_directory_empty(files, directory)
        identity = write_seed_data(
            files, directory, config.node_id, last=survivor.last_applied, cluster_ids=previous, chunks=chunks
        )
        beginning = build_new_cluster([build_local_member(config, identity)], cluster_id, previous)
        initialize_log(files, directory, identity, beginning)
    return cluster_id
