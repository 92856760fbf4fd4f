"""The configuration of the simulated nodes, and the creation of their cluster. In most runs, it exists from
the start. In some, the initial members create it (``server/bootstrap/initial_members.py``) while faults
occur.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import cast

from raftkv.config import Address, Config, Consensus
from raftkv.consensus.types import Entry, HardState, Index, NodeId, Term
from raftkv.server.bootstrap.rules import InitialMember, build_new_cluster
from raftkv.sim.world.durable import DurableState
from raftkv.sim.world.files import SimFileSystem
from raftkv.sim.world.plan import SimulationPlan
from raftkv.state_machine.commands.features import FEATURE_LEVEL
from raftkv.storage.bootstrap import initialize_log, load_or_create_identity

DATA_DIRECTORY = Path("/data")

# An entry has about this size.
_ENTRY_BYTES = 60
_UNLIMITED_BYTES = 1 << 50
_UNLIMITED_ENTRIES = 1 << 50


def build_node_config(
    plan: SimulationPlan,
    name: NodeId,
    host: str,
    consensus: str,
    *,
    joins: bool = False,
    add_at: Address | None = None,
) -> Config:
    """Returns a node's configuration. It listens for clients at ``host``. With ``joins``, the node starts as
    a new member, even if it was an initial member. With ``add_at``, it adds itself, with that peer address.

    Some sizes are smaller than the configuration allows, so that short runs reach them.
    """
    initial_members = {each: Address(each, 1) for each in plan.membership.voters}
    is_initial_member = name in initial_members and not joins
    config = Config(
        name,
        DATA_DIRECTORY,
        Address(host, 2),
        Address(name, 1),
        initial_members if is_initial_member else {},
        join=()
        if is_initial_member
        else tuple(f"http://{each}:2" for each in initial_members if each != name),
        add_self=add_at is not None,
        advertise_peer=add_at,
        snapshot_bytes=plan.snapshots.log_bytes or _UNLIMITED_BYTES,
        snapshot_entries=plan.snapshots.log_entries or _UNLIMITED_ENTRIES,
        snapshot_margin_bytes=plan.snapshots.margin * _ENTRY_BYTES,
        # Most simulated clients bypass the quota, so it mustn't follow from the memory.
        quota_bytes=_UNLIMITED_BYTES if plan.memory_bytes else 0,
        history_changes=plan.features.keep,
        archive_bytes=plan.archives[plan.names.index(name)] if plan.archives else 0,
        archive_ms=plan.archive_ms,
        repair=plan.repairs,
        scrub_interval_s=plan.scrub_ms / 1000,
        consensus=cast(Consensus, consensus),
        drain_ms=plan.timing.election_timeout_max_ms / 2,
    )
    object.__setattr__(config, "timing", plan.timing)
    object.__setattr__(config, "segment_bytes", plan.segment_bytes)
    return config


def bootstrap_cluster(
    plan: SimulationPlan, disks: Mapping[NodeId, tuple[SimFileSystem, DurableState]]
) -> None:
    """Creates the cluster on the disks of its initial members. The other disks get its contacts."""
    identities = {
        name: load_or_create_identity(files, DATA_DIRECTORY, name) for name, (files, _) in disks.items()
    }
    voters = plan.membership.voters
    directories = [(name, identities[name].directory) for name in voters]
    initial_members = [
        InitialMember(name, own, f"{name}:1", voters, "", FEATURE_LEVEL) for name, own in directories
    ]
    beginning = build_new_cluster(initial_members, plan.cluster_id, plan.former_ids)
    for name, (files, durable) in disks.items():
        own = beginning if name in voters else replace(beginning, entries=())
        initialize_log(files, DATA_DIRECTORY, identities[name], own)
        durable.cluster_id = plan.cluster_id
        if own.entries:
            durable.hard_state = HardState(Term(1), None)
            entries = enumerate(own.entries, start=1)
            durable.entries = [Entry(Index(at), Term(1), kind, 0, data) for at, (kind, data) in entries]
