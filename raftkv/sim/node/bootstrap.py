"""Configuration of simulated nodes, and bootstrap of their cluster.

In most runs, ``bootstrap_cluster`` writes the initial state directly to the disks. In the others, the initial
members bootstrap the cluster themselves (``server/bootstrap/initial_members.py``) while faults occur.
"""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import cast
from unittest.mock import patch

from raftkv.config import Address, Config, Consensus
from raftkv.consensus.types import NO_SNAPSHOT, Entry, HardState, Index, NodeId, Term
from raftkv.server.bootstrap.rules import InitialMemberMessage, build_initial_cluster_state
from raftkv.sim.world.durable import ExpectedDiskState
from raftkv.sim.world.files import SimFileSystem
from raftkv.sim.world.plan import SimulationPlan
from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL, OLDEST_LEVEL
from raftkv.storage import bootstrap as storage_bootstrap
from raftkv.storage.bootstrap import initialize_log, load_or_create_identity

DATA_DIRECTORY = Path("/data")
_PEER_PORT = 1
_CLIENT_PORT = 2

_TYPICAL_ENTRY_BYTES = 60
_UNLIMITED_BYTES = 1 << 50
_UNLIMITED_ENTRIES = 1 << 50


def build_node_config(
    plan: SimulationPlan,
    name: NodeId,
    host: str,
    consensus: str,
    *,
    joins: bool = False,
    add_self_address: Address | None = None,
) -> Config:
    """Return the configuration of a node that listens for clients at ``host``.

    With ``joins``, the node starts as a new member, even if it was an initial member. With
    ``add_self_address``, it adds itself to the cluster (``--add-self``) under that peer address.

    Some sizes are below the minimum that ``Config`` normally allows, so that short runs reach them.
    """
    initial_members = {member: Address(member, _PEER_PORT) for member in plan.membership.voters}
    is_initial_member = name in initial_members and not joins
    join_urls = tuple(f"http://{member}:{_CLIENT_PORT}" for member in initial_members if member != name)
    config = Config(
        node_id=name,
        data_dir=DATA_DIRECTORY,
        listen=Address(host, _CLIENT_PORT),
        peer_listen=Address(name, _PEER_PORT),
        cluster=initial_members if is_initial_member else {},
        join=() if is_initial_member else join_urls,
        add_self=add_self_address is not None,
        avoid_leadership=name in plan.avoiding_leadership,
        advertise_peer=add_self_address,
        snapshot_bytes=plan.snapshots.trigger_bytes or _UNLIMITED_BYTES,
        snapshot_entries=plan.snapshots.trigger_entries or _UNLIMITED_ENTRIES,
        snapshot_margin_bytes=plan.snapshots.retained_entries * _TYPICAL_ENTRY_BYTES,
        # Most simulated clients bypass the quota, so there must be none. With a memory limit, the default of
        # 0 would derive a quota from that limit.
        quota_bytes=_UNLIMITED_BYTES if plan.memory_bytes else 0,
        history_changes=plan.features.retained_changes,
        archive_bytes=(
            plan.archive_limits_bytes[plan.server_names.index(name)] if plan.archive_limits_bytes else 0
        ),
        archive_ms=plan.archive_retention_ms,
        repair=plan.repairs_corruption,
        scrub_interval_s=plan.scrub_interval_ms / 1000,
        consensus=cast(Consensus, consensus),
        drain_ms=plan.timing.election_timeout_max_ms / 2,
    )
    # Set these on the frozen object afterwards, to bypass its validation.
    object.__setattr__(config, "timing", plan.timing)
    object.__setattr__(config, "segment_bytes", plan.segment_bytes)
    return config


def bootstrap_cluster(
    plan: SimulationPlan, disks: Mapping[NodeId, tuple[SimFileSystem, ExpectedDiskState]]
) -> None:
    """Write a new cluster's log to the servers' disks.

    Spare servers, which may be added later, get the members' addresses but no entries. Each disk comes with
    its ``ExpectedDiskState``, the simulator's record of what must survive a crash, which is updated to match.
    """
    identities = {
        name: load_or_create_identity(files, DATA_DIRECTORY, name) for name, (files, _) in disks.items()
    }
    voters = plan.membership.voters
    initial_members = [
        InitialMemberMessage(
            node=name,
            directory_id=identities[name].directory,
            address=f"{name}:{_PEER_PORT}",
            initial_members=voters,
            checksum="",
            feature_level=OLDEST_LEVEL if plan.upgraded_at_ms else FEATURE_LEVEL,
        )
        for name in voters
    ]
    new_cluster = build_initial_cluster_state(initial_members, plan.cluster_id, plan.former_cluster_ids)
    time_ms = plan.initial_cluster_time_ms
    for name, (files, expected_disk) in disks.items():
        initial_state = new_cluster if name in voters else replace(new_cluster, entries=())
        # A real restore takes this time from a snapshot file, which simulated ones don't write.
        with patch.object(storage_bootstrap, "NO_SNAPSHOT", replace(NO_SNAPSHOT, time_ms=time_ms)):
            initialize_log(files, DATA_DIRECTORY, identities[name], initial_state)
        expected_disk.cluster_id = plan.cluster_id
        if initial_state.entries:
            expected_disk.hard_state = HardState(Term(1), None)
            entries = enumerate(initial_state.entries, start=1)
            expected_disk.entries = [
                Entry(Index(index), Term(1), kind, time_ms, data) for index, (kind, data) in entries
            ]
