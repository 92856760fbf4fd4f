"""The home cluster leader's regular contact with the other groups, on behalf of the shard mover.

Each pass queries the groups' state, checks that this home cluster hasn't been replaced, and updates outdated
copies of the table and accounts. A pass waits for every group, except for those that have already cost it a
timeout. These are still called, in the background, and are awaited again once they have responded.

Waiting only for the groups of a move would let a replaced home cluster move shards, although a responsive
group knows better. Failures are kept in memory, because in the table they would outlive the leader whose
links caused them.
"""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from raftkv.base.logs import get_logger
from raftkv.database.sharding.group_status import (
    RPC_TIMEOUT_S,
    GroupClients,
    GroupStateReport,
    SendCopy,
    background_rpc_deadline,
    fetch_state_reports,
    plan_table_and_account_copies,
)
from raftkv.database.sharding.groups import GroupClient
from raftkv.errors import RaftkvError
from raftkv.state_machine.engine.sharding.owners import ShardOwnerTable
from raftkv.state_machine.engine.sharding.state import GroupMembershipStatus

logger = get_logger(__name__)


# A call that fails sooner, as on a refused connection, is cheap enough to await in every pass.
_QUICK_FAILURE_S = 1.0

# Shorter outages, such as elections, aren't reported.
_MIN_REPORTED_OUTAGE_S = 3.0


@dataclass(slots=True)
class _Outage:
    # When the first failed call started, in loop time.
    started_at_s: float
    # The latest error. Empty until the outage has lasted ``_MIN_REPORTED_OUTAGE_S``.
    reason: str = ""


class GroupSynchronizer:
    """Keeps the other groups up to date, and tracks which of them can't be reached."""

    def __init__(self) -> None:
        self._queries = _CallsByGroup[GroupStateReport]()
        self._copies = _CallsByGroup[bool]()
        self._outages: dict[str, _Outage] = {}
        # Whether a group has reported that it follows another home cluster.
        self._is_replaced = False

    @property
    def errors(self) -> dict[str, str]:
        """For each group that can't be reached or updated, the reason."""
        return {name: outage.reason for name, outage in self._outages.items() if outage.reason}

    @property
    def is_copying(self) -> bool:
        """Whether the table or the accounts are still on their way to a group."""
        return self._copies.is_running

    @property
    def has_group_returned(self) -> bool:
        """Whether a silent group has responded since the last pass."""
        return self._queries.has_background_result

    def reset(self) -> None:
        """Cancel the background calls, and forget what is known about the groups."""
        self._queries.reset()
        self._copies.reset()
        self._outages.clear()
        self._is_replaced = False

    async def sync(self, table: ShardOwnerTable, clients: GroupClients) -> dict[str, GroupStateReport] | None:
        """Run one pass, and return the states that the groups reported during it. Raises ``RaftkvError``.

        Return None if this cluster can't act as the home cluster. Passes must not overlap.
        """
        home = clients[table.home_group_name]
        reports = await fetch_state_reports({table.home_group_name: home}, background_rpc_deadline())
        home_report = reports.get(table.home_group_name)
        if home_report is None:
            return None
        if not _is_current_home_cluster(table, home_report):
            # A restored copy of the home cluster must not contact the live groups that its table lists.
            self.reset()
            return None
        self._check_home_cluster_id(table, home_report)
        reports |= await self._queries.run(
            {
                name: partial(self._query_state, table, name, client)
                for name, client in clients.items()
                if name != table.home_group_name
            }
        )
        if self._is_replaced:
            # Permanently stop this cluster from serving.
            await home.fence_cluster(table.home_cluster_id, deadline=background_rpc_deadline())
            return None

        copies = await plan_table_and_account_copies(table, clients, reports, background_rpc_deadline())
        for name in list(self._outages):
            if name not in clients:
                del self._outages[name]
            elif name in reports and name not in copies:
                self._end_outage(name)
        previously_overdue = set(self._copies.overdue)
        await self._copies.run({name: partial(self._send_copy, name, copy) for name, copy in copies.items()})
        # A group that fell silent after its query must not cost the caller or the next query another timeout.
        newly_overdue = self._copies.overdue - previously_overdue
        self._queries.overdue |= newly_overdue
        return {name: report for name, report in reports.items() if name not in newly_overdue}

    async def _query_state(
        self, table: ShardOwnerTable, name: str, client: GroupClient
    ) -> GroupStateReport | None:
        started_at_s = _now()
        try:
            response = await client.get_state(deadline=background_rpc_deadline())
        except RaftkvError as error:
            self._record_failure(name, started_at_s, error.detail)
            return None
        shard_state = response.decode_shards()
        if shard_state is None:
            return None
        report = GroupStateReport(response, shard_state)
        # NB: The check belongs here, because ``sync`` never sees the reports of background queries.
        self._check_home_cluster_id(table, report)
        return report

    def _check_home_cluster_id(self, table: ShardOwnerTable, report: GroupStateReport) -> None:
        if report.shard_state.membership.home_cluster_id != table.home_cluster_id:
            self._is_replaced = True

    async def _send_copy(self, name: str, copy: SendCopy) -> bool:
        started_at_s = _now()
        try:
            await copy(deadline=background_rpc_deadline())
        except RaftkvError as error:
            self._record_failure(name, started_at_s, f"table and accounts not copied: {error.detail}")
            return False
        self._end_outage(name)
        return True

    def _record_failure(self, name: str, started_at_s: float, reason: str) -> None:
        outage = self._outages.setdefault(name, _Outage(started_at_s))
        if _now() - outage.started_at_s < _MIN_REPORTED_OUTAGE_S:
            return
        if not outage.reason:
            logger.warning(
                "Group unreachable: deleted users and tokens stay valid there, and its shards can't move. "
                "Check the group, its certificates, and the network from this node to its URLs",
                group=name,
                reason=reason,
            )
        outage.reason = reason

    def _end_outage(self, name: str) -> None:
        outage = self._outages.pop(name, None)
        if outage is not None and outage.reason:
            logger.info("Group reachable again", group=name)


class _CallsByGroup[T]:
    """Runs at most one call per group at a time. A call reports its failure by returning None or False."""

    def __init__(self) -> None:
        # The groups that aren't awaited, because a call took too long and none has succeeded since.
        self.overdue: set[str] = set()
        self._tasks: dict[str, asyncio.Task[T | None]] = {}

    @property
    def is_running(self) -> bool:
        return not all(task.done() for task in self._tasks.values())

    @property
    def has_background_result(self) -> bool:
        return any(task.done() and task.result() for task in self._tasks.values())

    def reset(self) -> None:
        for task in self._tasks.values():
            task.cancel()
        self._tasks.clear()
        self.overdue.clear()

    async def run(self, calls: Mapping[str, Callable[[], Coroutine[Any, Any, T | None]]]) -> dict[str, T]:
        """Start the calls of the idle groups, and return the results that arrive within one timeout."""
        self._collect_results()
        started = {
            name: asyncio.create_task(call()) for name, call in calls.items() if name not in self._tasks
        }
        self._tasks |= started
        if awaited := [task for name, task in started.items() if name not in self.overdue]:
            _, slow_tasks = await asyncio.wait(awaited, timeout=_QUICK_FAILURE_S)
            if slow_tasks:
                await asyncio.wait(awaited, timeout=RPC_TIMEOUT_S - _QUICK_FAILURE_S)
                self.overdue.update(name for name, task in started.items() if task in slow_tasks)
        # The result of an earlier pass's call may predate steps that the mover has sent since.
        results = self._collect_results()
        return {name: results[name] for name in started if name in results}

    def _collect_results(self) -> dict[str, T]:
        """Forget the finished calls, and return the results of the successful ones."""
        results = {}
        for name in [name for name, task in self._tasks.items() if task.done()]:
            if result := self._tasks.pop(name).result():
                results[name] = result
                self.overdue.discard(name)
        return results


def _is_current_home_cluster(table: ShardOwnerTable, home: GroupStateReport) -> bool:
    """Return whether this is the live home cluster: not a restored copy (with a new id), nor replaced."""
    return (
        home.response.cluster_id == table.home_cluster_id
        and home.shard_state.membership.status is not GroupMembershipStatus.REPLACED
    )


def _now() -> float:
    return asyncio.get_running_loop().time()
