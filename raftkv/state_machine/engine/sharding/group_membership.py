"""Execution of the steps that change a group's membership in a sharded store.

A group can join a store, be confirmed, switch to another home cluster, leave, or be replaced. The steps are
commands, defined in ``state_machine/commands/steps.py``. See decision 48 for the design.

Any step may be delayed or duplicated, so each step identifies the state that it expects. The functions here
return a rejection reason, or "" on success.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress
from typing import assert_never

from raftkv.state_machine.commands import steps
from raftkv.state_machine.engine.sharding.owners import TABLE_KEY, GroupEntry, ShardOwner, ShardOwnerTable
from raftkv.state_machine.engine.shards import (
    GroupMembership,
    GroupShardState,
    GroupStatus,
    LocalShard,
    ShardStage,
)
from raftkv.state_machine.engine.state import MachineState
from raftkv.state_machine.store.lease import MAX_NATIVE_ID, MIN_ID, NO_SHARD
from raftkv.state_machine.store.ring import SHARDS
from raftkv.state_machine.store.row import FIRST_KEY

_OWNED_SHARD = LocalShard(ShardStage.SERVING, 1, has_rows=True)


def execute(state: MachineState, home: str, step: steps.GroupStep) -> str:
    """Execute a step sent by the home cluster whose incarnation is ``home``.

    Return "" if the step was applied, or the rejection reason if it had no effect. Raises ValueError if the
    step is malformed.
    """
    if not home and not isinstance(step, steps.Fence | steps.Confirm | steps.Leave):
        raise ValueError("it doesn't name a home cluster")
    match step:
        case steps.Begin():
            return _initialize_home_cluster(state, home, step.group, tuple(step.urls))
        case steps.Join():
            membership = GroupMembership(
                step.group, step.store_id, step.group_id, home, GroupStatus.WAITING, step.first_lease
            )
            return _join_store(state, membership, step.revision)
        case steps.TakeOver():
            return _take_over_as_home(state, home, step.table)
    if (shards := state.shards) is None:
        return "this cluster isn't a group of a sharded store"
    match step:
        case steps.Fence():
            _update_membership(state, shards.membership._replace(status=GroupStatus.REPLACED))
            return ""
        case steps.Follow():
            if reason := _switch_home_cluster(state, shards.membership, home, step.store_id, step.former):
                return reason
            return _skip_to_revision(state, step.revision)
        case steps.Confirm():
            if reason := _reject_if_outdated(shards, home, step.changed_at):
                return reason
            return _confirm_group(state, shards, step.epochs, step.stages)
        case steps.Leave():
            if reason := _reject_if_outdated(shards, home, step.changed_at):
                return reason
            return _leave_store(state, shards)
        case _:
            assert_never(step)


# -- steps that turn a cluster into a group ----------------------------------------------------------------


def _initialize_home_cluster(state: MachineState, home: str, name: str, urls: tuple[str, ...]) -> str:
    """Make this cluster the home cluster of a new sharded store, owning all shards."""
    # Round up to a multiple of SHARDS.
    first_lease = -(-state.leases.next_id // SHARDS) * SHARDS
    membership = GroupMembership(name, home, home, home, GroupStatus.MEMBER, first_lease)
    if state.shards is not None:
        return _reject_unless_retry(state.shards, membership)
    if reason := _become_group(state, membership, _OWNED_SHARD):
        return reason
    table = ShardOwnerTable(
        name, {name: GroupEntry(home, home, urls)}, [ShardOwner(name)] * SHARDS, home, first_lease
    )
    state.store.put(TABLE_KEY, table.encode(), None)
    return ""


def _join_store(state: MachineState, membership: GroupMembership, revision: int) -> str:
    if state.shards is not None:
        return _reject_unless_retry(state.shards, membership)
    if next(state.store.rows(FIRST_KEY, None), None) is not None:
        return "this cluster has keys: only an empty one can join"
    if reason := _become_group(state, membership, LocalShard()):
        return reason
    state.timeline.on_store_joined(state.store.revision)
    state.store.history.compact(state.store.revision)
    return _skip_to_revision(state, revision)


def _skip_to_revision(state: MachineState, revision: int) -> str:
    """Raise the store's revision and the next lease id to at least ``revision``.

    ``revision`` exceeds all revisions, fencing tokens and lease ids that clients may remember from a replaced
    group. Every group must skip past them, because any group may receive the replaced group's shards.
    """
    state.store.revision = max(state.store.revision, revision)
    state.leases.next_id = max(state.leases.next_id, revision)
    return ""


def _take_over_as_home(state: MachineState, home: str, encoded_table: bytes) -> str:
    """Make this cluster the home cluster, after it was restored from a backup that predates sharding."""
    try:
        table = ShardOwnerTable.decode(encoded_table)
        ids = (table.home, table.store_id, table.groups[table.home].id)
        first_lease = int(table.first_lease)
    except (LookupError, TypeError, OverflowError) as error:
        raise ValueError(f"not a table: {error}") from None
    if {type(identifier) for identifier in ids} != {str} or not 0 <= first_lease <= MAX_NATIVE_ID:
        raise ValueError("not a table")
    membership = GroupMembership(*ids, home, GroupStatus.WAITING, first_lease)
    if state.shards is not None:
        return _reject_unless_retry(state.shards, membership)
    # Existing leases with ids of ``first_lease`` or above would be misread as encoding a shard.
    if state.leases.list_page(membership.first_lease - 1, 1):
        return "clients have created leases, locks or keys with a TTL since the restore. Wait until they end"
    if reason := _become_group(state, membership, _OWNED_SHARD):
        return reason
    state.store.put(TABLE_KEY, table._replace(version=0, accounts_version=0).encode(), None)
    return ""


def _reject_unless_retry(shards: GroupShardState, requested: GroupMembership) -> str:
    """Return "" if the group already has the ``requested`` membership, or else a rejection reason.

    A match means that the step is a retry, sent because the original response was lost.
    """
    current = shards.membership
    is_same = (current.name, current.group_id, current.home) == (
        requested.name,
        requested.group_id,
        requested.home,
    )
    return "" if is_same else f"this is group {current.name} already"


def _become_group(state: MachineState, membership: GroupMembership, initial_shard: LocalShard) -> str:
    """Initialize this cluster's sharding state, with every shard set to ``initial_shard``."""
    leases = state.leases
    # Only etcd clients can choose lease ids outside of 0 < id < next_id, so check both ends of that range.
    boundary_leases = leases.list_page(MIN_ID - 1, 1) + leases.list_page(leases.next_id - 1, 1)
    if any(not 0 < lease < leases.next_id for lease, _ in boundary_leases):
        return "clients of etcd's API have leases here, and can't use a sharded store"
    state.shards = GroupShardState(membership, [initial_shard] * SHARDS)
    leases.first_sharded_id = membership.first_lease
    leases.next_id = max(leases.next_id, membership.first_lease)
    _update_membership(state, membership)
    return ""


# -- steps for an existing group ---------------------------------------------------------------------------


def _switch_home_cluster(
    state: MachineState, current: GroupMembership, home: str, store_id: str, former_home: str
) -> str:
    if (current.home, current.store_id) == (home, store_id):
        return ""
    if current.status is GroupStatus.REPLACED or current.home != former_home:
        return "another home cluster has claimed it meanwhile"
    _update_membership(state, current._replace(home=home, store_id=store_id))
    return ""


def _reject_if_outdated(shards: GroupShardState, home: str, expected_revision: int) -> str:
    current = shards.membership
    is_expected = home != "" and (current.home, current.changed_revision) == (home, expected_revision)
    if is_expected and current.status is not GroupStatus.REPLACED:
        return ""
    return "the group has changed meanwhile"


def _confirm_group(state: MachineState, shards: GroupShardState, epochs: Sequence[int], stages: bytes) -> str:
    """Make the group a member, with the shard stages and epochs assigned by the home cluster.

    See ``owners.plan_confirmation``.
    """
    if shards.is_member:
        return "the group is confirmed already"
    revision = state.store.revision
    confirmed = [
        LocalShard(
            stage,
            epoch,
            departure_revision=revision,
            arrival_revision=revision,
            has_rows=stage is not ShardStage.REFUSED or old.has_rows or old.last_chunk > 0,
        )
        for old, epoch, stage in zip(shards.local_shards, epochs, map(ShardStage, stages), strict=True)
    ]
    for shard, local in enumerate(confirmed):
        shards.set_shard(shard, local)
    _update_membership(state, shards.membership._replace(status=GroupStatus.MEMBER))
    for shard in (NO_SHARD, *compress(range(SHARDS), shards.serving)):
        state.leases.resume(shard, state.time_ms)
    return ""


def _leave_store(state: MachineState, shards: GroupShardState) -> str:
    if shards.is_member and any(local.is_complete for local in shards.local_shards):
        return "the group has shards"
    # Drop the history, because a removed group misses purges, and may be added back later.
    if shards.is_member:
        state.timeline.start_history_at(state.store.revision)
        state.store.history.compact(state.store.revision)
    _update_membership(state, shards.membership._replace(status=GroupStatus.REMOVED))
    return ""


def _update_membership(state: MachineState, membership: GroupMembership) -> None:
    assert state.shards is not None
    store = state.store
    state.shards.set_membership(
        membership._replace(restored_revision=store.restored_revision, changed_revision=store.revision)
    )
    if not state.shards.is_member:
        # Clients can't renew leases in a group that isn't a member.
        state.leases.pause_all()
