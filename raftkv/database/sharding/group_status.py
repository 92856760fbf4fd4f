"""Keeps the groups of a store informed of each other (decision 48).

The home cluster copies its table and its accounts to the other groups, and confirms those that wait. The
others report where they are, and learn from the answer whether they are still members.

All of this may be done by several nodes at once, and with a table that is outdated: each step names the
state that it is meant for.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple, TypeVar

from raftkv.base.logs import get_logger
from raftkv.database.sharding.groups import GroupClient, GroupState, TableUpdater
from raftkv.errors import InvalidMoveStep, RaftkvError
from raftkv.state_machine.commands import steps
from raftkv.state_machine.commands.commands import encode
from raftkv.state_machine.commands.steps import ShardingStep
from raftkv.state_machine.engine.sharding.owners import ShardOwner, ShardOwnerTable, plan_confirmation
from raftkv.state_machine.engine.shards import GroupShardState, GroupStatus

logger = get_logger(__name__)

# The interval between two reports of a group.
REPORT_INTERVAL_S = 1.0
_RPC_TIMEOUT_S = 5.0

K = TypeVar("K")
T = TypeVar("T")
GroupClients = Mapping[str, GroupClient]


class GroupReport(NamedTuple):
    """The state and the shards that a group has reported."""

    state: GroupState
    shards: GroupShardState


def rpc_deadline() -> float:
    """Returns the deadline for a call between groups that no client waits for."""
    return asyncio.get_running_loop().time() + _RPC_TIMEOUT_S


async def gather_group_calls(calls: Mapping[K, Awaitable[T]]) -> tuple[dict[K, T], dict[K, RaftkvError]]:
    """Await calls of several groups together. Returns the results and the errors, by the same keys."""
    results: dict[K, T] = {}
    errors: dict[K, RaftkvError] = {}
    for name, found in zip(calls, await asyncio.gather(*calls.values(), return_exceptions=True), strict=True):
        if isinstance(found, RaftkvError):
            errors[name] = found
        elif isinstance(found, BaseException):
            raise found
        else:
            results[name] = found
    return results, errors


async def fetch_group_reports(groups: GroupClients, deadline: float) -> dict[str, GroupReport]:
    """Asks the groups for their state. Groups that don't answer are left out."""
    states, errors = await gather_group_calls(
        {name: each.state(deadline=deadline) for name, each in groups.items()}
    )
    for name, error in errors.items():
        logger.debug("Group doesn't answer", group=name, reason=error.detail)
    return {
        name: GroupReport(state, shards)
        for name, state in states.items()
        if (shards := state.decode_shards())
    }


async def send_steps(
    group: GroupClient, home: str, sent: Iterable[ShardingStep], *, deadline: float
) -> list[str]:
    """Applies steps of the incarnation ``home``. Returns for each step why it was rejected, or ""."""
    return await group.steps(home, [encode(step) for step in sent], deadline=deadline)


async def send_step(group: GroupClient, home: str, step: ShardingStep, *, deadline: float) -> None:
    """Apply one step of the incarnation ``home``. Raises ``InvalidMoveStep`` if it isn't possible."""
    if why := (await send_steps(group, home, [step], deadline=deadline))[0]:
        raise InvalidMoveStep(why)


async def save_owners(
    change_table: TableUpdater, seen: ShardOwnerTable, owners: Mapping[int, ShardOwner], deadline: float
) -> ShardOwnerTable:
    """Stores ``owners``, which were decided from the table ``seen``, as far as that is still current."""

    def change(table: ShardOwnerTable) -> ShardOwnerTable:
        # A group was replaced meanwhile, and what it had no longer counts.
        if table.fenced != seen.fenced:
            return table
        return table.with_owners(
            {at: each for at, each in owners.items() if table.owners[at] == seen.owners[at]}
        )

    return await change_table(change, deadline)


# -- what the home cluster does ----------------------------------------------------------------------------


async def publish_table_and_accounts(
    table: ShardOwnerTable, groups: GroupClients, states: Mapping[str, GroupReport], deadline: float
) -> dict[str, RaftkvError]:
    """Give the groups in ``states`` the table and the current accounts. Returns why some didn't get them."""
    home = groups[table.home]
    version = await home.accounts_version(deadline=deadline)
    others = {name: seen.state for name, seen in states.items() if name != table.home}
    lacking = {name for name, state in others.items() if state.accounts_version < version}
    version, accounts = await home.accounts(deadline=deadline) if lacking else (version, None)
    copy = table._replace(accounts_version=version).encode()
    _, errors = await gather_group_calls(
        {
            name: groups[name].keep(copy, accounts if name in lacking else None, deadline=deadline)
            for name, state in others.items()
            if name in lacking or state.version < table.version
        }
    )
    return errors


async def confirm_waiting_groups(
    groups: GroupClients, states: Mapping[str, GroupReport], change_table: TableUpdater, deadline: float
) -> list[str]:
    """Confirms the table's groups that aren't members yet, and tells them what they own.

    Returns the names of the groups that must answer first.
    """
    # NB: read the table after the states. While a group isn't a member, it neither gets nor loses a shard.
    table = await change_table(lambda table: table, deadline)
    states = {
        name: seen for name, seen in states.items() if table.find_group_name(seen.state.cluster_id) == name
    }
    waiting = {
        name: seen.shards for name, seen in states.items() if needs_confirmation(table, name, seen.shards)
    }
    if undone := _find_moves_to_revert(table, waiting):
        table = await save_owners(change_table, table, undone, deadline)
    # All groups learn of a new incarnation first. Otherwise one could still send requests to the old one.
    failed = await publish_table_and_accounts(table, groups, states, deadline)
    missing = [
        name
        for name, group in table.groups.items()
        if (name in failed or name not in states)
        and not (group.is_leaving and name not in table.involved_groups())
    ]
    if missing or _find_moves_to_revert(table, waiting):
        return missing
    epochs = [owner.epoch for owner in table.owners]

    # The home cluster comes last, because clients wait for it.
    for name in sorted(waiting, key=lambda name: name == table.home):
        shards = waiting[name]
        stages = bytes(
            plan_confirmation(table.owners[at], name, held)[0] for at, held in enumerate(shards.local_shards)
        )
        step = steps.Confirm(shards.membership.changed_revision, epochs, stages)
        if not (await send_steps(groups[name], table.home_incarnation, [step], deadline=deadline))[0]:
            logger.info("Group confirmed", group=name)
    return []


def needs_confirmation(table: ShardOwnerTable, name: str, shards: GroupShardState) -> bool:
    """Whether a group of the table must be confirmed."""
    status = shards.membership.status
    return status is GroupStatus.WAITING or (
        status is GroupStatus.REMOVED and not table.groups[name].is_leaving
    )


def _find_moves_to_revert(
    table: ShardOwnerTable, waiting: Mapping[str, GroupShardState]
) -> dict[int, ShardOwner]:
    """The owners that must be stored before these groups can be confirmed."""
    return {
        shard: after
        for name, shards in waiting.items()
        for shard, owner in enumerate(table.owners)
        if (after := plan_confirmation(owner, name, shards.local_shards[shard])[1]) != owner
    }


# -- what each group does ----------------------------------------------------------------------------------


async def report_to_home_cluster(
    table: ShardOwnerTable, name: str, groups: GroupClients, successors: GroupClients
) -> None:
    """Tells the home cluster where the group ``name`` is, and stops the group if it is no longer a member.

    ``successors`` reaches the other groups, in whichever incarnation is at their addresses.
    """
    own = (await fetch_group_reports({name: groups[name]}, rpc_deadline())).get(name)
    if own is None or not own.shards.is_member:
        return
    affiliation = own.shards.membership
    status = None

    def report_to(group: GroupClient) -> Awaitable[GroupStatus]:
        return group.report(own.state.cluster_id, affiliation.home, own.state.urls, deadline=rpc_deadline())

    if name != table.home:
        with suppress(RaftkvError):
            status = await report_to(groups[table.home])

    # The home cluster may have been replaced, and only the new store knows that.
    if status is None:
        calls = {other: report_to(group) for other, group in successors.items()}
        if GroupStatus.REPLACED in (await gather_group_calls(calls))[0].values():
            status = GroupStatus.REPLACED
    deadline = rpc_deadline()
    if status is GroupStatus.REPLACED:
        await groups[name].fence(own.state.cluster_id, deadline=deadline)
    elif status is GroupStatus.REMOVED:
        await send_step(
            groups[name], affiliation.home, steps.Leave(affiliation.changed_revision), deadline=deadline
        )
        logger.warning("Group was removed from the store: it serves no client", group=name)
