"""Keeps the Raft groups of a sharded store in agreement on shard owners, accounts and which groups belong.

The home group copies the shard table and the accounts to the other groups, and confirms new or restored
groups as members of the store. The others periodically announce their addresses, and stop serving if they
learn that they were removed, or replaced by a restored copy with a new cluster id
(docs/internals/design.md#group-identity).

Several nodes may do all of this concurrently, even with an outdated table, because each ``ShardingStep``
identifies the state that it expects.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from raftkv.base.logs import get_logger
from raftkv.database.sharding.groups import GroupClient, GroupStateResponse, TableUpdater
from raftkv.errors import InvalidMoveStep, Outcome, RaftkvError, TimedOut
from raftkv.state_machine.commands import steps
from raftkv.state_machine.commands.commands import encode
from raftkv.state_machine.commands.steps import ShardingStep
from raftkv.state_machine.engine.sharding.owners import (
    ShardOwnership,
    ShardOwnerTable,
    plan_shard_for_joining_group,
)
from raftkv.state_machine.engine.sharding.state import GroupMembershipStatus, GroupShardState

logger = get_logger(__name__)

# How often a group announces its addresses to the home group.
ANNOUNCE_INTERVAL_S = 1.0
# How long an RPC may make no progress.
RPC_TIMEOUT_S = 5.0

GroupClients = Mapping[str, GroupClient]

SendCopy = Callable[..., Awaitable[None]]
"""A group's ``store_table_and_accounts``, with all arguments bound except for ``deadline``."""


class GroupStateReport(NamedTuple):
    """A group's response to ``GroupClient.get_state``, and the shard state decoded from that response."""

    response: GroupStateResponse
    shard_state: GroupShardState


def background_rpc_deadline() -> float:
    """Return the deadline for an RPC between groups that isn't bound to a client request's timeout."""
    return asyncio.get_running_loop().time() + RPC_TIMEOUT_S


async def gather_group_calls[K, T](
    calls: Mapping[K, Awaitable[T]],
) -> tuple[dict[K, T], dict[K, RaftkvError]]:
    """Await calls to several groups concurrently. Return (results, errors), both keyed like ``calls``."""
    results: dict[K, T] = {}
    errors: dict[K, RaftkvError] = {}
    outcomes = await asyncio.gather(*calls.values(), return_exceptions=True)
    for name, result in zip(calls, outcomes, strict=True):
        if isinstance(result, RaftkvError):
            errors[name] = result
        elif isinstance(result, BaseException):
            raise result
        else:
            results[name] = result
    return results, errors


async def fetch_state_reports(groups: GroupClients, deadline: float) -> dict[str, GroupStateReport]:
    """Query the state of each group. Omit groups that don't respond or aren't sharded."""
    responses, errors = await gather_group_calls(
        {name: group.get_state(deadline=deadline) for name, group in groups.items()}
    )
    for name, error in errors.items():
        logger.debug("Group didn't respond", group=name, reason=error.detail)
    return {
        name: GroupStateReport(response, shard_state)
        for name, response in responses.items()
        if (shard_state := response.decode_shards())
    }


async def apply_sharding_steps(
    group: GroupClient, home_cluster_id: str, sharding_steps: Iterable[ShardingStep], *, deadline: float
) -> list[str]:
    """Apply steps in ``group`` on behalf of the home group.

    Return each step's rejection reason, or "" if it was applied.
    """
    return await group.apply_steps(
        home_cluster_id, [encode(step) for step in sharding_steps], deadline=deadline
    )


async def apply_sharding_step_or_raise(
    group: GroupClient, home_cluster_id: str, step: ShardingStep, *, deadline: float
) -> None:
    """Apply one step in ``group``. Raises ``InvalidMoveStep`` if the step is rejected."""
    [rejection_reason] = await apply_sharding_steps(group, home_cluster_id, [step], deadline=deadline)
    if rejection_reason:
        raise InvalidMoveStep(rejection_reason)


async def save_shard_owners(
    update_table: TableUpdater,
    base_table: ShardOwnerTable,
    owners: Mapping[int, ShardOwnership],
    deadline: float,
) -> ShardOwnerTable:
    """Store ``owners``, which were derived from ``base_table``, and return the resulting table.

    Skip the shards whose entries have changed since ``base_table``, or all shards if a group was replaced.
    """

    def update_unchanged_owners(table: ShardOwnerTable) -> ShardOwnerTable:
        # If a group was replaced in the meantime, decisions based on its shards are no longer valid.
        if table.fenced_cluster_ids != base_table.fenced_cluster_ids:
            return table
        return table.with_owners(
            {
                shard: owner
                for shard, owner in owners.items()
                if table.owners[shard] == base_table.owners[shard]
            }
        )

    return await update_table(update_unchanged_owners, deadline)


# -- tasks of the home group -------------------------------------------------------------------------------


async def plan_table_and_account_copies(
    table: ShardOwnerTable, groups: GroupClients, reports: Mapping[str, GroupStateReport], deadline: float
) -> dict[str, SendCopy]:
    """For each group with an outdated table or accounts, return a call that updates them."""
    home = groups[table.home_group_name]
    accounts_version = await home.get_accounts_version(deadline=deadline)
    responses = {name: report.response for name, report in reports.items() if name != table.home_group_name}
    groups_needing_accounts = {
        name for name, response in responses.items() if response.accounts_version < accounts_version
    }
    accounts = None
    if groups_needing_accounts:
        accounts_version, accounts = await home.get_accounts(deadline=deadline)
    encoded_table = table._replace(accounts_version=accounts_version).encode()
    return {
        name: partial(
            groups[name].store_table_and_accounts,
            encoded_table,
            accounts if name in groups_needing_accounts else None,
        )
        for name, response in responses.items()
        if name in groups_needing_accounts or response.table_version < table.version
    }


async def send_copies_by_deadline(copies: Mapping[str, SendCopy], deadline: float) -> dict[str, RaftkvError]:
    """Send copies concurrently, and return the errors by group. Progress doesn't extend ``deadline``."""

    async def send(copy: SendCopy) -> None:
        try:
            async with asyncio.timeout_at(deadline):
                await copy(deadline=deadline)
        except TimeoutError:
            raise TimedOut("the group didn't respond in time", outcome=Outcome.UNKNOWN) from None

    _, errors = await gather_group_calls({name: send(copy) for name, copy in copies.items()})
    return errors


async def try_confirm_waiting_groups(
    groups: GroupClients, reports: Mapping[str, GroupStateReport], update_table: TableUpdater, deadline: float
) -> list[str]:
    """Confirm the table's groups that aren't members yet, and tell them which shards they own.

    Return the names of the unresponsive groups that block the confirmation. Even if there are none, a
    concurrent change may leave a group unconfirmed until the next call.
    """
    # The table must be read after the reports were fetched. A waiting group's shards can't change in between,
    # because a group neither gains nor loses a shard while it isn't a member.
    table = await _read_current_table(update_table, deadline)
    # Ignore reports from clusters other than those that the table now lists.
    reports = {
        name: report
        for name, report in reports.items()
        if table.find_group_name(report.response.cluster_id) == name
    }
    waiting_states = {
        name: report.shard_state
        for name, report in reports.items()
        if needs_confirmation(table, name, report.shard_state)
    }
    if move_aborts := _plan_move_aborts(table, waiting_states):
        table = await save_shard_owners(update_table, table, move_aborts, deadline)
    # All groups must first learn a restored group's new cluster id, or they could still call the old cluster.
    copies = await plan_table_and_account_copies(table, groups, reports, deadline)
    errors = await send_copies_by_deadline(copies, deadline)
    unresponsive = [
        name
        for name in table.groups
        if (name in errors or name not in reports) and not _is_group_drained(table, name)
    ]
    # A concurrent change to the table may have left moves to abort. The next call does that.
    if not unresponsive and not _plan_move_aborts(table, waiting_states):
        await _send_confirmations(table, groups, waiting_states, deadline)
    return unresponsive


async def _read_current_table(update_table: TableUpdater, deadline: float) -> ShardOwnerTable:
    """Read the table linearizably. An update that changes nothing writes nothing."""
    return await update_table(lambda table: table, deadline)


def _is_group_drained(table: ShardOwnerTable, name: str) -> bool:
    """Return whether a group is being removed, and has no shards left."""
    return table.groups[name].is_leaving and name not in table.referenced_group_names()


async def _send_confirmations(
    table: ShardOwnerTable,
    groups: GroupClients,
    waiting_states: Mapping[str, GroupShardState],
    deadline: float,
) -> None:
    # A shard's epoch is the sequence number of its last move.
    epochs = [owner.epoch for owner in table.owners]

    # The home group comes last, because its confirmation is the one that clients wait for.
    for name in sorted(waiting_states, key=lambda name: name == table.home_group_name):
        shard_state = waiting_states[name]
        plans = (
            plan_shard_for_joining_group(table.owners[shard], name, local_shard)
            for shard, local_shard in enumerate(shard_state.local_shards)
        )
        # One byte per shard: its ``ShardStage`` in this group, such as SERVING.
        stages = bytes(stage for stage, _ in plans)
        # The group rejects this step if its membership has changed since its report.
        step = steps.ConfirmGroup(shard_state.membership.changed_revision, epochs, stages)
        [rejection_reason] = await apply_sharding_steps(
            groups[name], table.home_cluster_id, [step], deadline=deadline
        )
        if not rejection_reason:
            logger.info("Group confirmed", group=name)


def needs_confirmation(table: ShardOwnerTable, name: str, shard_state: GroupShardState) -> bool:
    """Return whether a group in the table awaits confirmation, or was added back after its removal."""
    status = shard_state.membership.status
    return status is GroupMembershipStatus.WAITING or (
        status is GroupMembershipStatus.REMOVED and not table.groups[name].is_leaving
    )


def _plan_move_aborts(
    table: ShardOwnerTable, waiting_states: Mapping[str, GroupShardState]
) -> dict[int, ShardOwnership]:
    """Return the owner updates that abort the shard moves out of the groups that await confirmation.

    They must be stored before those groups can be confirmed.
    """
    updates = {}
    for name, shard_state in waiting_states.items():
        for shard, owner in enumerate(table.owners):
            _, new_owner = plan_shard_for_joining_group(owner, name, shard_state.local_shards[shard])
            if new_owner != owner:
                updates[shard] = new_owner
    return updates


# -- tasks of every group ----------------------------------------------------------------------------------


async def announce_and_stop_if_evicted(
    table: ShardOwnerTable, local_name: str, groups: GroupClients, unpinned_groups: GroupClients
) -> None:
    """Announce the local group's addresses, and stop it serving if it no longer belongs to the store.

    The clients in ``groups`` are pinned to the cluster ids in ``table``. Those in ``unpinned_groups``, one
    for each other group, also reach a restored cluster at the same addresses.
    """
    reports = await fetch_state_reports({local_name: groups[local_name]}, background_rpc_deadline())
    local_report = reports.get(local_name)
    if local_report is None or not local_report.shard_state.is_member:
        return
    store_membership = local_report.shard_state.membership
    # This group's status according to the others. It stays None if they can't tell.
    status = None

    def announce_to(group: GroupClient) -> Awaitable[GroupMembershipStatus]:
        return group.announce_group(
            local_report.response.cluster_id,
            store_membership.home_cluster_id,
            local_report.response.urls,
            deadline=background_rpc_deadline(),
        )

    if local_name != table.home_group_name:
        with suppress(RaftkvError):
            status = await announce_to(groups[table.home_group_name])

    # This is the home group, or it got no answer from there. A restore may have replaced the home group
    # itself, which only the groups of the restored store know, so ask all of them.
    if status is None:
        calls = {other: announce_to(group) for other, group in unpinned_groups.items()}
        statuses, _ = await gather_group_calls(calls)
        if GroupMembershipStatus.REPLACED in statuses.values():
            status = GroupMembershipStatus.REPLACED
    deadline = background_rpc_deadline()
    if status is GroupMembershipStatus.REPLACED:
        await groups[local_name].fence_cluster(local_report.response.cluster_id, deadline=deadline)
    elif status is GroupMembershipStatus.REMOVED:
        await apply_sharding_step_or_raise(
            groups[local_name],
            store_membership.home_cluster_id,
            steps.LeaveStore(store_membership.changed_revision),
            deadline=deadline,
        )
        logger.warning("Group was removed from the store, and no longer serves clients", group=local_name)
