"""Disaster recovery: creates a single-node cluster from a surviving node's data.

Requires the "server" extra.
"""

from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from raftkv.backup.data_directory import build_bootstrap_config, choose_first_revision, hold_data_dir_lock
from raftkv.backup.errors import BackupError, translate_node_errors
from raftkv.backup.old_voters import VoterSurvey, survey_voters
from raftkv.config import Config
from raftkv.server.bootstrap.force_new_cluster import SurvivingNodeState, load_surviving_node_state
from raftkv.server.bootstrap.rules import build_initial_cluster_state, build_local_member_info
from raftkv.state_machine.engine.restore import convert_for_new_cluster
from raftkv.storage.bootstrap import check_directory_empty, initialize_log, write_restored_data
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.identity import generate_hex_id
from raftkv.transport.tls.certificates import TlsFiles


class RecoveryResult(NamedTuple):
    """The result of ``recover``.

    Attributes:
        survivor: The data of the surviving node.
        revision: The revision after which the new cluster continues.
        cluster_id: The id of the new cluster, or None after a dry run.
        old_voters: Which voters of the old cluster still run.
    """

    survivor: SurvivingNodeState
    revision: int
    cluster_id: str | None
    old_voters: VoterSurvey


def recover(
    data_dir: Path,
    new_data_dir: Path,
    *,
    node_id: str,
    cluster: str,
    bump_revision: int | None,
    dry_run: bool,
    allow_shortened_log: bool = False,
    tls: TlsFiles | None = None,
) -> RecoveryResult:
    """Create a cluster in ``new_data_dir`` from the stopped node in ``data_dir``, which isn't changed.

    ``cluster`` is ``ID=HOST:PORT``, and must list only ``node_id``. ``bump_revision`` is the number of
    revisions to skip, or None to derive the first revision from the clock. ``allow_shortened_log`` accepts a
    truncated log that has lost acknowledged writes. ``tls`` has a node's credentials for the old voters.

    Raises ``BackupError``, also if a majority of the old voters runs or may run, except in a dry run.
    """
    with translate_node_errors(), hold_data_dir_lock(data_dir):
        survivor = load_surviving_node_state(
            OsFileSystem(), data_dir, allow_shortened_log=allow_shortened_log
        )
        revision = choose_first_revision(survivor.machine.store.revision, bump_revision)
        if not survivor.last_applied.index:
            raise BackupError(f"{data_dir}: the log of this node is empty, so there is nothing to recover")
        config = build_bootstrap_config(node_id, new_data_dir, cluster)
        old_voters = survey_voters(survivor.owner.cluster_id, survivor.membership, tls)
        if old_voters.may_have_majority and not dry_run:
            raise BackupError(f"{describe_running_majority(old_voters)} Nothing was changed")
        cluster_id = None if dry_run else _bootstrap_from_survivor(config, survivor, revision)
        return RecoveryResult(survivor, revision, cluster_id, old_voters)


def describe_running_majority(old_voters: VoterSurvey) -> str:
    """Explain why the cluster can't be recovered now, and what to do."""
    if not old_voters.has_majority:
        return (
            "A majority of this cluster's voters may still run. Some respond, but can't be asked "
            f"({old_voters.describe_errors()}). A recovered node could make them stop serving. Stop them "
            "first, or give the --tls-cert, --tls-key and --tls-ca that the cluster's nodes use."
        )
    voters = ", ".join(f"{node} at {address}" for node, address in old_voters.running.items())
    return (
        f"A majority of this cluster's voters still runs: {voters}. A recovered node could make them stop "
        "serving. To replace their cluster, stop them first. To rehearse, restore a backup instead."
    )


def _bootstrap_from_survivor(config: Config, survivor: SurvivingNodeState, revision: int) -> str:
    """Bootstrap a cluster from the survivor's data in a new data directory, and return the cluster id."""
    file_system = OsFileSystem()
    directory = config.data_dir
    previous_cluster_ids = survivor.cluster_ids
    cluster_id = generate_hex_id(file_system)
    chunks = convert_for_new_cluster(survivor.machine.export(), revision)
    with hold_data_dir_lock(directory):
        check_directory_empty(file_system, directory)
        identity = write_restored_data(
            file_system,
            directory,
            config.node_id,
            last_entry=survivor.last_applied,
            cluster_ids=previous_cluster_ids,
            chunks=chunks,
        )
        new_cluster = build_initial_cluster_state(
            [build_local_member_info(config, identity)], cluster_id, previous_cluster_ids
        )
        # This mark fences the old cluster's members when they connect (``server/monitors/fencing.py``).
        identity = replace(identity, recovered_from=survivor.owner.cluster_id)
        initialize_log(file_system, directory, identity, new_cluster)
    return cluster_id
