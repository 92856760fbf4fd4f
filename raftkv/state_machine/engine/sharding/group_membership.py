"""Execution of the steps that change a group's membership in a sharded store.

A *group* is a Raft cluster that serves some of the shards. One group, the *home cluster*, coordinates the
others by sending them *steps*: the commands in ``state_machine/commands/steps.py``. A group can join a store,
be confirmed as a member, switch to another home cluster, leave, or be replaced by a restored cluster. See
docs/decisions/48-identity-of-groups.md for the design.

Any step may be delayed or duplicated, so it is checked against the group's current state before it is
applied. It also carries its sender's *incarnation*: the cluster id, which changes when a cluster is restored
from a backup.

The functions that execute or check a step return a rejection reason, or ``_ACCEPTED``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import assert_never

from raftkv.state_machine.commands import steps
from raftkv.state_machine.engine.sharding.owners import TABLE_KEY, GroupEntry, ShardOwner, ShardOwnerTable
from raftkv.state_machine.engine.shards import (
    GroupMembership,
    GroupShardState,
    GroupStatus,
    LocalShardState,
    ShardStage,
)
from raftkv.state_machine.engine.state import MachineState
from raftkv.state_machine.store.lease import MAX_NATIVE_ID, MIN_ID, NO_SHARD
from raftkv.state_machine.store.ring import SHARDS
from raftkv.state_machine.store.row import FIRST_KEY

_INITIAL_HOME_SHARD_STATE = LocalShardState(ShardStage.SERVING, epoch=1, may_have_keys=True)
# Returned in place of a rejection reason if a step succeeds.
_ACCEPTED = ""


def execute(state: MachineState, home_incarnation: str, step: steps.AnyMembershipStep) -> str:
    """Execute a step that the home cluster sent.

    Return "" if the step was applied, or the rejection reason if it had no effect. Raises ValueError if the
    step is malformed.
    """
    # Anyone may send ``FenceGroup``. ``ConfirmGroup`` and ``LeaveStore`` have their sender checked below.
    needs_sender = not isinstance(step, steps.FenceGroup | steps.ConfirmGroup | steps.LeaveStore)
    if needs_sender and not home_incarnation:
        raise ValueError("the step doesn't name a home cluster")
    match step:
        case steps.BeginSharding():
            return _initialize_home_cluster(state, home_incarnation, step.group, tuple(step.urls))
        case steps.JoinStore():
            membership = GroupMembership(
                name=step.group,
                store_id=step.store_id,
                group_id=step.group_id,
                home_incarnation=home_incarnation,
                status=GroupStatus.WAITING,
                first_sharded_lease_id=step.first_lease,
            )
            return _join_store(state, membership, step.revision)
        case steps.BecomeHomeCluster():
            return _take_over_as_home(state, home_incarnation, step.table)
    # The remaining steps require the cluster to be a group already.
    if (shards := state.shards) is None:
        return "this cluster isn't a group of a sharded store"
    match step:
        case steps.FenceGroup():
            # Another cluster has replaced this group, so it must stop serving.
            _update_membership(state, shards.membership._replace(status=GroupStatus.REPLACED))
            return _ACCEPTED
        case steps.SwitchHomeCluster():
            if rejection := _switch_home_cluster(
                state, shards.membership, home_incarnation, step.store_id, step.former
            ):
                return rejection
            _advance_revision_and_lease_ids(state, step.revision)
            return _ACCEPTED
        case steps.ConfirmGroup():
            if rejection := _reject_if_outdated(shards, home_incarnation, step.changed_at):
                return rejection
            return _confirm_group(state, shards, step.epochs, step.stages)
        case steps.LeaveStore():
            if rejection := _reject_if_outdated(shards, home_incarnation, step.changed_at):
                return rejection
            return _leave_store(state, shards)
        case _:
            assert_never(step)


# -- steps that turn a cluster into a group ----------------------------------------------------------------


def _initialize_home_cluster(
    state: MachineState, home_incarnation: str, group_name: str, urls: tuple[str, ...]
) -> str:
    """Make this cluster the home cluster of a new sharded store, owning all shards."""
    # A sharded lease's id modulo SHARDS is its shard, so start these ids at a multiple of SHARDS.
    first_sharded_lease_id = (state.leases.next_id + SHARDS - 1) // SHARDS * SHARDS
    # This cluster's id also becomes the id of the store, and of its first group.
    membership = GroupMembership(
        group_name,
        store_id=home_incarnation,
        group_id=home_incarnation,
        home_incarnation=home_incarnation,
        status=GroupStatus.MEMBER,
        first_sharded_lease_id=first_sharded_lease_id,
    )
    if state.shards is not None:
        return _reject_unless_retry(state.shards, membership)
    if rejection := _initialize_group_state(state, membership, _INITIAL_HOME_SHARD_STATE):
        return rejection
    table = ShardOwnerTable(
        home=group_name,
        groups={group_name: GroupEntry(id=home_incarnation, cluster_id=home_incarnation, urls=urls)},
        owners=[ShardOwner(group_name)] * SHARDS,
        store_id=home_incarnation,
        first_sharded_lease_id=first_sharded_lease_id,
    )
    state.store.put(TABLE_KEY, table.encode(), content_type=None)
    return _ACCEPTED


def _join_store(state: MachineState, membership: GroupMembership, min_revision: int) -> str:
    if state.shards is not None:
        return _reject_unless_retry(state.shards, membership)
    has_client_keys = next(state.store.iter_rows(FIRST_KEY, None), None) is not None
    if has_client_keys:
        return "this cluster has keys: only an empty one can join"
    if rejection := _initialize_group_state(state, membership, LocalShardState()):
        return rejection
    # Drop the cluster's earlier history, which isn't part of the sharded store's history.
    state.timeline.on_store_joined(state.store.revision)
    state.store.history.compact(state.store.revision)
    _advance_revision_and_lease_ids(state, min_revision)
    return _ACCEPTED


def _advance_revision_and_lease_ids(state: MachineState, min_revision: int) -> None:
    """Raise the store's revision and the next lease id to at least ``min_revision``.

    That number exceeds all revisions, fencing tokens and lease ids that clients may remember from a replaced
    group. Every group must skip past them, because any group may receive the replaced group's shards.
    """
    state.store.revision = max(state.store.revision, min_revision)
    state.leases.next_id = max(state.leases.next_id, min_revision)


def _take_over_as_home(state: MachineState, home_incarnation: str, encoded_table: bytes) -> str:
    """Make this cluster the home cluster, after it was restored from a backup that predates sharding."""
    try:
        table = ShardOwnerTable.decode(encoded_table)
        name = table.home
        store_id = table.store_id
        group_id = table.groups[name].id
        first_sharded_lease_id = int(table.first_sharded_lease_id)
    except (LookupError, TypeError, OverflowError) as error:
        raise ValueError(f"the shard owner table can't be decoded: {error}") from None
    has_valid_ids = all(type(identifier) is str for identifier in (name, store_id, group_id))
    if not has_valid_ids or not 0 <= first_sharded_lease_id <= MAX_NATIVE_ID:
        raise ValueError("the shard owner table has invalid ids")
    membership = GroupMembership(
        name, store_id, group_id, home_incarnation, GroupStatus.WAITING, first_sharded_lease_id
    )
    if state.shards is not None:
        return _reject_unless_retry(state.shards, membership)
    # Existing leases with ids of ``first_sharded_lease_id`` or above would be misread as encoding a shard.
    if state.leases.list_page(after=membership.first_sharded_lease_id - 1, limit=1):
        return "clients have created leases, locks or keys with a TTL since the restore. Wait until they end"
    if rejection := _initialize_group_state(state, membership, _INITIAL_HOME_SHARD_STATE):
        return rejection
    # Only the other groups' copies of the table have version numbers.
    state.store.put(TABLE_KEY, table._replace(version=0, accounts_version=0).encode(), content_type=None)
    return _ACCEPTED


def _reject_unless_retry(shards: GroupShardState, requested: GroupMembership) -> str:
    """Accept a step only if the group already has the ``requested`` membership.

    A match means that the step is a retry, sent because the original response was lost.
    """
    current = shards.membership
    is_retry = (
        current.name == requested.name
        and current.group_id == requested.group_id
        and current.home_incarnation == requested.home_incarnation
    )
    return _ACCEPTED if is_retry else f"this is group {current.name} already"


def _initialize_group_state(
    state: MachineState, membership: GroupMembership, initial_shard: LocalShardState
) -> str:
    """Initialize this cluster's sharding state, with every shard set to ``initial_shard``."""
    leases = state.leases
    # raftkv assigns lease ids from 1 to ``next_id - 1``, so an etcd client must have chosen any other id.
    # Two lookups suffice to find one: the lowest id overall, and the first id above that range.
    lowest = leases.list_page(after=MIN_ID - 1, limit=1)
    first_above_range = leases.list_page(after=leases.next_id - 1, limit=1)
    if any(not 0 < lease_id < leases.next_id for lease_id, _ in lowest + first_above_range):
        return "clients of etcd's API have leases here, and can't use a sharded store"
    state.shards = GroupShardState(membership, [initial_shard] * SHARDS)
    leases.first_sharded_id = membership.first_sharded_lease_id
    leases.next_id = max(leases.next_id, membership.first_sharded_lease_id)
    _update_membership(state, membership)
    return _ACCEPTED


# -- steps for an existing group ---------------------------------------------------------------------------


def _switch_home_cluster(
    state: MachineState,
    current: GroupMembership,
    home_incarnation: str,
    store_id: str,
    former_incarnation: str,
) -> str:
    if (current.home_incarnation, current.store_id) == (home_incarnation, store_id):
        # The step is a retry.
        return _ACCEPTED
    if current.status is GroupStatus.REPLACED or current.home_incarnation != former_incarnation:
        return "another home cluster has claimed the group in the meantime"
    _update_membership(state, current._replace(home_incarnation=home_incarnation, store_id=store_id))
    return _ACCEPTED


def _reject_if_outdated(shards: GroupShardState, home_incarnation: str, expected_revision: int) -> str:
    """Reject a step unless this group's home cluster sent it, for the current state of the membership."""
    current = shards.membership
    is_from_home = home_incarnation != "" and current.home_incarnation == home_incarnation
    is_unchanged = current.changed_revision == expected_revision
    if is_from_home and is_unchanged and current.status is not GroupStatus.REPLACED:
        return _ACCEPTED
    return "the group's membership has changed in the meantime"


def _confirm_group(state: MachineState, shards: GroupShardState, epochs: Sequence[int], stages: bytes) -> str:
    """Make the group a member, with the shard states that ``owners.plan_shard_confirmation`` assigned.

    ``epochs`` and ``stages`` have one element per shard: the number of its last move, and its ``ShardStage``.
    """
    if shards.is_member:
        return "the group is already confirmed"
    revision = state.store.revision
    confirmed_shards = []
    for previous, epoch, stage in zip(shards.local_shards, epochs, map(ShardStage, stages), strict=True):
        is_owned_elsewhere = stage is ShardStage.REFUSED
        has_partial_import = previous.last_chunk_number > 0
        may_have_leftovers = previous.may_have_keys or has_partial_import
        confirmed_shards.append(
            LocalShardState(
                stage,
                epoch,
                left_previous_owner_revision=revision,
                arrival_revision=revision,
                may_have_keys=may_have_leftovers if is_owned_elsewhere else True,
            )
        )
    for shard, shard_state in enumerate(confirmed_shards):
        shards.set_shard(shard, shard_state)
    _update_membership(state, shards.membership._replace(status=GroupStatus.MEMBER))
    # Restart the countdown of the leases that predate sharding (``NO_SHARD``), and of those in served shards.
    served_shards = [shard for shard in range(SHARDS) if shards.served_shard_flags[shard]]
    for shard in (NO_SHARD, *served_shards):
        state.leases.resume_shard(shard, state.time_ms)
    return _ACCEPTED


def _leave_store(state: MachineState, shards: GroupShardState) -> str:
    if shards.is_member and any(local.has_complete_copy for local in shards.local_shards):
        return "the group has shards"
    # Drop the history. A removed group misses purges, which erase a key's old values, and would expose those
    # values if it were added back later.
    if shards.is_member:
        state.timeline.start_history_at(state.store.revision)
        state.store.history.compact(state.store.revision)
    _update_membership(state, shards.membership._replace(status=GroupStatus.REMOVED))
    return _ACCEPTED


def _update_membership(state: MachineState, membership: GroupMembership) -> None:
    assert state.shards is not None
    store = state.store
    state.shards.set_membership(
        membership._replace(restored_revision=store.restored_revision, changed_revision=store.revision)
    )
    if not state.shards.is_member:
        # Clients can't renew leases in a group that isn't a member.
        state.leases.reset_and_pause_all()
