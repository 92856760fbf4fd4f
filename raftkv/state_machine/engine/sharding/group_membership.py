"""Executes the steps that change what a group is in its store: it joins, is confirmed, follows another home
cluster, leaves, or is replaced. Decision 48 has the design, and ``state_machine/commands/steps.py`` the steps.

Any step may arrive late, or twice. So each step names the state that it was meant for.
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
    """Executes a step that the home cluster ``home`` has sent.

    Returns "" if the step was applied. Otherwise it has no effect, and the reason is returned. Raises
    ValueError if the step is malformed.
    """
    if not home and not isinstance(step, steps.Fence | steps.Confirm | steps.Leave):
        raise ValueError("it doesn't name a home cluster")
    match step:
        case steps.Begin():
            return _initialize_home_cluster(state, home, step.group, tuple(step.urls))
        case steps.Join():
            joined = GroupMembership(
                step.group, step.store_id, step.group_id, home, GroupStatus.WAITING, step.first_lease
            )
            return _join_store(state, joined, step.revision)
        case steps.TakeOver():
            return _take_over_as_home(state, home, step.table)
    if (shards := state.shards) is None:
        return "this cluster isn't a group of a sharded store"
    match step:
        case steps.Fence():
            _update_membership(state, shards.membership._replace(status=GroupStatus.REPLACED))
            return ""
        case steps.Follow():
            why = _switch_home_cluster(state, shards.membership, home, step.store_id, step.former)
            return why or _skip_to_revision(state, step.revision)
        case steps.Confirm():
            return _reject_if_outdated(shards, home, step.changed_at) or _confirm_group(
                state, shards, step.epochs, step.stages
            )
        case steps.Leave():
            return _reject_if_outdated(shards, home, step.changed_at) or _leave_store(state, shards)
        case _:
            assert_never(step)


# -- the first step of a group -----------------------------------------------------------------------------


def _initialize_home_cluster(state: MachineState, home: str, name: str, urls: tuple[str, ...]) -> str:
    first_lease = -(-state.leases.next_id // SHARDS) * SHARDS
    begun = GroupMembership(name, home, home, home, GroupStatus.MEMBER, first_lease)
    if state.shards is not None:
        return _reject_unless_retry(state.shards, begun)
    if why := _become_group(state, begun, _OWNED_SHARD):
        return why
    table = ShardOwnerTable(
        name, {name: GroupEntry(home, home, urls)}, [ShardOwner(name)] * SHARDS, home, first_lease
    )
    state.store.put(TABLE_KEY, table.encode(), None)
    return ""


def _join_store(state: MachineState, joined: GroupMembership, revision: int) -> str:
    if state.shards is not None:
        return _reject_unless_retry(state.shards, joined)
    if next(state.store.rows(FIRST_KEY, None), None) is not None:
        return "this cluster has keys: only an empty one can join"
    if why := _become_group(state, joined, LocalShard()):
        return why
    state.timeline.on_store_joined(state.store.revision)
    state.store.history.compact(state.store.revision)
    return _skip_to_revision(state, revision)


def _skip_to_revision(state: MachineState, revision: int) -> str:
    """Raises the store's revision and the next lease id to ``revision``.

    That is above all revisions, fencing tokens and lease ids that clients may remember of a replaced group.
    Any other group may get that group's shards.
    """
    state.store.revision = max(state.store.revision, revision)
    state.leases.next_id = max(state.leases.next_id, revision)
    return ""


def _take_over_as_home(state: MachineState, home: str, encoded: bytes) -> str:
    try:
        table = ShardOwnerTable.decode(encoded)
        ids = (table.home, table.store_id, table.groups[table.home].id)
        first_lease = int(table.first_lease)
    except (LookupError, TypeError, OverflowError) as error:
        raise ValueError(f"not a table: {error}") from None
    if {type(each) for each in ids} != {str} or not 0 <= first_lease <= MAX_NATIVE_ID:
        raise ValueError("not a table")
    waiting = GroupMembership(*ids, home, GroupStatus.WAITING, first_lease)
    if state.shards is not None:
        return _reject_unless_retry(state.shards, waiting)
    # The ids of such leases would be mistaken for ids that encode a shard.
    if state.leases.list_page(waiting.first_lease - 1, 1):
        return "clients have created leases, locks or keys with a TTL since the restore. Wait until they end"
    if why := _become_group(state, waiting, _OWNED_SHARD):
        return why
    state.store.put(TABLE_KEY, table._replace(version=0, accounts_version=0).encode(), None)
    return ""


def _reject_unless_retry(shards: GroupShardState, meant: GroupMembership) -> str:
    """Returns "" if the group already is what the step asks for, or else the reason to reject the step.

    A step is sent again if its response was lost.
    """
    now = shards.membership
    is_same = (now.name, now.group_id, now.home) == (meant.name, meant.group_id, meant.home)
    return "" if is_same else f"this is group {now.name} already"


def _become_group(state: MachineState, affiliation: GroupMembership, held: LocalShard) -> str:
    leases = state.leases
    outermost = leases.list_page(MIN_ID - 1, 1) + leases.list_page(leases.next_id - 1, 1)
    if any(not 0 < lease < leases.next_id for lease, _ in outermost):
        return "clients of etcd's API have leases here, and can't use a sharded store"
    state.shards = GroupShardState(affiliation, [held] * SHARDS)
    leases.first_sharded_id = affiliation.first_lease
    leases.next_id = max(leases.next_id, affiliation.first_lease)
    _update_membership(state, affiliation)
    return ""


# -- later steps -------------------------------------------------------------------------------------------


def _switch_home_cluster(
    state: MachineState, now: GroupMembership, home: str, store_id: str, former: str
) -> str:
    if (now.home, now.store_id) == (home, store_id):
        return ""
    if now.status is GroupStatus.REPLACED or now.home != former:
        return "another home cluster has claimed it meanwhile"
    _update_membership(state, now._replace(home=home, store_id=store_id))
    return ""


def _reject_if_outdated(shards: GroupShardState, home: str, changed_at: int) -> str:
    now = shards.membership
    is_current = home and (now.home, now.changed_revision) == (home, changed_at)
    return "" if is_current and now.status is not GroupStatus.REPLACED else "the group has changed meanwhile"


def _confirm_group(state: MachineState, shards: GroupShardState, epochs: Sequence[int], stages: bytes) -> str:
    """Makes the group a member, with the shards that the home cluster assigns.

    See ``owners.plan_confirmation``.
    """
    if shards.is_member:
        return "the group is confirmed already"
    revision = state.store.revision
    confirmed = [
        LocalShard(
            stage,
            epoch,
            revision,
            revision,
            stage is not ShardStage.REFUSED or old.has_rows or old.last_chunk > 0,
        )
        for old, epoch, stage in zip(shards.local_shards, epochs, map(ShardStage, stages), strict=True)
    ]
    for shard, held in enumerate(confirmed):
        shards.set_shard(shard, held)
    _update_membership(state, shards.membership._replace(status=GroupStatus.MEMBER))
    for shard in (NO_SHARD, *compress(range(SHARDS), shards.serving)):
        state.leases.resume(shard, state.time_ms)
    return ""


def _leave_store(state: MachineState, shards: GroupShardState) -> str:
    if shards.is_member and any(held.is_complete for held in shards.local_shards):
        return "the group has shards"
    # Drop the history: purges no longer reach this group, and it may be added again later.
    if shards.is_member:
        state.timeline.start_history_at(state.store.revision)
        state.store.history.compact(state.store.revision)
    _update_membership(state, shards.membership._replace(status=GroupStatus.REMOVED))
    return ""


def _update_membership(state: MachineState, affiliation: GroupMembership) -> None:
    assert state.shards is not None
    store = state.store
    state.shards.set_membership(
        affiliation._replace(restored_revision=store.restored_revision, changed_revision=store.revision)
    )
    if not state.shards.is_member:
        # Clients can't renew leases in a group that isn't a member.
        state.leases.pause_all()
