"""Runs one seed of the simulation that tests key history: version lists, diffs, rollbacks and purges.

First, users read and write while faults are injected and an operator reconfigures the store. In this phase, a
member may always respond that it lacks the requested history. Then the faults end, and the final checks
require every member to recover (``recovery.py``) and to serve the history of the long-lived keys, unless it
had a legitimate reason to lose it.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from random import Random
from typing import Any

from raftkv.consensus.types import InvariantViolation
from raftkv.database.sharding.shard_admin import HOME_GROUP_NAME
from raftkv.errors import RaftkvError
from raftkv.sim.history.clients import HistoryCheckingClient, KeySelector, WallClockReading
from raftkv.sim.history.erasure import CustomerWorkload
from raftkv.sim.history.groups import HistoryGroupRegistry, HistorySimGroup
from raftkv.sim.history.model import QueriedPointInTime
from raftkv.sim.history.operators import SECOND_GROUP, OperatorWorkload
from raftkv.sim.history.plan import (
    SMALL_ARCHIVE_BYTES,
    HistoryPlan,
    draw_plan,
    maybe_add_floods,
    maybe_add_transient_faults,
)
from raftkv.sim.history.recovery import check_recovery
from raftkv.sim.history.workload import LONG_LIVED_KEYS, LONG_LIVED_SELECTOR, QUIET_KEY, HistoryWorkload
from raftkv.sim.node.server import SimServer
from raftkv.sim.run import LivenessViolation
from raftkv.sim.world.sockets import SocketFaultRates
from raftkv.state_machine.commands.operations import Put

_SOCKET_FAULTS = SocketFaultRates(lost=0.01, late=0.01, delayed=0.02)

# Time limit for everything after the fault phase.
_FINISH_TIMEOUT_MS = 150_000.0

# The final checks retry their requests, because a request may be the first to hit corruption, after which the
# member has to fetch its archive again.
_FINAL_CHECK_ATTEMPTS = 8
_RETRY_DELAY_S = 1.0

# After the other final checks, the members get this long to remove the files that have purged values.
_ERASURE_TIMEOUT_MS = 20_000.0

# The number of points in time of each kind for which each member is queried.
_SAMPLE_SIZE = 2

# Because clocks differ, members needn't serve points in time this soon after the start of the history.
_CLOCK_MARGIN_MS = 2_000.0

# The timeout of ``HistoryCheckingClient.send_request``.
_MAX_REQUEST_DURATION_MS = 2_000


class HistorySimulation:
    """A simulated store with history. Scripted scenarios pass a ``plan`` and override ``run_scenario``."""

    clusters_class = HistoryGroupRegistry

    def __init__(
        self,
        seed: int,
        only: frozenset[int] | None = None,
        consensus: str = "raft",
        plan: HistoryPlan | None = None,
    ) -> None:
        """Build the store. If ``only`` is given, only the faults with these numbers are injected."""
        if plan is None:
            plan = draw_plan(Random(f"history of {seed}"))
            plan = maybe_add_floods(plan, Random(f"floods of {seed}"))
            plan = maybe_add_transient_faults(plan, Random(f"passing faults of {seed}"))
        self.seed = seed
        self.plan = plan
        self.clusters = clusters = self.clusters_class(seed, only, consensus, self.plan)
        self.world = clusters.world
        self.groups = clusters.all_groups
        self.model = clusters.model
        group_names = [HOME_GROUP_NAME, SECOND_GROUP] if self.plan.adds_second_group else [HOME_GROUP_NAME]
        for name in group_names:
            clusters.live_groups[name] = clusters.add_group(name)
        self.clients = HistoryCheckingClient(clusters)
        self.workload = HistoryWorkload(clusters, self.clients)
        self.customers = CustomerWorkload(clusters, self.clients, self.workload)
        self.operators = OperatorWorkload(clusters, self.clients, self.workload)

    def play(self) -> None:
        """Run the scenario to completion, and raise any error that occurs."""
        world = self.world
        world.trace(f"seed {self.seed} {self.plan}")
        with self.clusters.simulation_context():
            for group in self.groups:
                group.start()
            scenario = self.clusters.start_client_task(self.run_scenario())
            while not scenario.done():
                if world.now_ms > self.plan.duration_ms + _FINISH_TIMEOUT_MS:
                    raise LivenessViolation("the operators or the final checks didn't finish in time")
                world.run(world.now_ms + 100.0)
            scenario.result()

    async def run_scenario(self) -> None:
        self.clusters.sockets.faults = _SOCKET_FAULTS
        user_tasks = [
            self.clusters.start_client_task(request_loop)
            for request_loop in self.workload.create_request_loops()
        ]
        if self.plan.has_purges:
            user_tasks.append(self.clusters.start_client_task(self.customers.run()))
        operator_task = self.clusters.start_client_task(self.operators.run())
        await asyncio.sleep(self.plan.duration_ms / 1000)
        # The operator needs healthy groups to finish, and may still start new ones.
        while not operator_task.done():
            self._heal_groups()
            await asyncio.sleep(_RETRY_DELAY_S)
        for task in user_tasks:
            task.cancel()
        self._heal_groups()

        # Give pending requests time to finish, and members time to catch up.
        await asyncio.sleep(3.0)
        await self.run_final_checks()

    def _heal_groups(self) -> None:
        """End all faults, and heal the members, as well as a spare server that may still have to join."""
        self.clusters.sockets.faults = None
        for group in self.clusters.running_groups:
            group.end_faults()
            group.network.heal_all()
            members = group.safety_checker.committed_membership.members
            server_names = group.plan.server_names
            spare_name = server_names[-1]
            # Once the first server is no longer a member, the planned replacement is certainly over.
            spare_may_still_join = self.plan.replaces_member and server_names[0] in members
            group.heal_servers(
                server
                for name, server in group.servers.items()
                if name in members or (spare_may_still_join and name == spare_name)
            )

    # -- final checks ----------------------------------------------------------------------------------------

    async def run_final_checks(self) -> None:
        """Check that all members have recovered, serve their history, and have erased purged values."""
        await check_recovery(self.clusters, self.workload)
        self._check_quiet_key_has_history()
        await self._check_members_serve_history()
        await self._check_rollback_works()
        await self._check_purged_files_erased()
        for server in self.clusters.list_member_servers():
            if not server.archive.was_corrupted:
                data = server.archive.close_and_read()
                self.model.check_purged_values_erased(server.name, data)
                self.customers.check_archive(server.name, data)

    async def _check_purged_files_erased(self) -> None:
        """Check that the purged values soon leave the log and the snapshots of every member."""
        deadline_ms = self.world.now_ms + _ERASURE_TIMEOUT_MS
        while problem := self._find_file_with_purged_value():
            if self.world.now_ms > deadline_ms:
                raise InvariantViolation(f"history: {problem}, purged")
            await asyncio.sleep(_RETRY_DELAY_S)

    def _find_file_with_purged_value(self) -> str | None:
        if not (self.workload.possibly_purged_keys or self.workload.possibly_erased_keys):
            return None
        for server in self.clusters.list_member_servers():
            for path, content in server.files.copy_durable_files().items():
                if purged_value := self.model.find_purged_value(content) or self.customers.find_erased_secret(
                    content
                ):
                    return f"{path.name} of {server.name} has {purged_value}"
        return None

    def _check_quiet_key_has_history(self) -> None:
        """Check that some member has each change of the quiet key, whatever the load was."""
        if self._may_have_lost_any_history():
            return
        for group in self.clusters.live_groups.values():
            assert isinstance(group, HistorySimGroup)
            start_revision = group.reference_machine.timeline.start_after_revision
            changes = group.change_bytes_by_revision_and_key
            lost = {
                (revision, key) for revision, key in changes if key == QUIET_KEY and revision > start_revision
            }
            for server in self.clusters.list_member_servers():
                if server in group.servers.values() and (summary := server.archive.summarize_contents()):
                    lost -= summary.changes
            if lost:
                raise InvariantViolation(
                    f"history: all members have lost {sorted(lost)}, although their disks are healthy"
                )

    async def _check_members_serve_history(self) -> None:
        """Query every member for a few diffs, and for the versions of the purged keys."""
        workload = self.workload
        retained_since_ms = self._compute_retained_since_ms()
        has_clock_jumps = bool(self.clusters.clock_jumps)
        is_single_group = len(self.groups) == 1
        for server in self.clusters.list_member_servers():
            for since in self._sample_points_in_time():
                check_diff = partial(self._require_complete_diff, server, since)
                is_retained = since.at_ms > retained_since_ms
                is_clock_independent = is_single_group and since in workload.clock_independent_points
                may_be_affected_by_clock_jump = has_clock_jumps and not is_clock_independent
                if is_retained and not may_be_affected_by_clock_jump:
                    await self._assert_eventually_succeeds(server, check_diff)
                    self.world.probes["member knows the past"] += 1
                else:
                    # The member may lack this history, but the client still checks any response.
                    with suppress(RaftkvError):
                        await check_diff()
            for key in sorted(workload.possibly_purged_keys):
                with suppress(RaftkvError):
                    await self.clients.check_version_list(server, key)

    def _sample_points_in_time(self) -> list[QueriedPointInTime | WallClockReading]:
        workload = self.workload
        return [
            point
            for points in (workload.clock_independent_points, workload.pinned_points, workload.clock_readings)
            for point in _sample_points(self.world.random, points)
        ]

    def _compute_retained_since_ms(self) -> float:
        """Return the time since which every member must have the history of the unpurged long-lived keys.

        Return ``inf`` if no history is guaranteed to be retained.
        """
        # A flood makes eviction trim all frequently written keys.
        if self.plan.has_floods or self._may_have_lost_any_history():
            return inf
        return max(self.operators.history_discarded_at_ms, 0.0) + _CLOCK_MARGIN_MS

    def _may_have_lost_any_history(self) -> bool:
        has_small_archive = min(self.plan.archive_limits_bytes) < SMALL_ARCHIVE_BYTES
        may_have_expired = self.plan.archive_retention_ms < self.world.now_ms
        return has_small_archive or may_have_expired or self._may_have_lost_history_to_faults()

    def _may_have_lost_history_to_faults(self) -> bool:
        """Return whether the only copy of a change may have been in a damaged archive, or been dropped."""
        for group in self.clusters.running_groups:
            damaged_servers = group.faults.history.corrupted_servers | group.faults.history.degraded_servers
            # A server that joins late or installs a snapshot never applies some of the changes.
            has_installed_snapshot = any(server.installed_snapshot_count for server in group.servers.values())
            has_skipped_changes = group.plan.spare_count > 0 or has_installed_snapshot
            has_intact_copy = len(damaged_servers) == 1 and group.plan.size > 1 and not has_skipped_changes
            if damaged_servers and not has_intact_copy:
                return True
        return False

    async def _require_complete_diff(
        self, server: SimServer, since: QueriedPointInTime | WallClockReading
    ) -> None:
        """Diff the long-lived keys up to now. Raise ``RaftkvError`` if an unpurged key lacks history."""
        diff = await self.clients.fetch_and_check_diff(server, LONG_LIVED_SELECTOR, since)
        if missing_keys := set(diff.keys_without_history) - self.workload.possibly_purged_keys:
            raise RaftkvError(f"it lacks the history of {sorted(missing_keys)} at {diff.since.text}")

    async def _assert_eventually_succeeds(
        self, server: SimServer, request: Callable[[], Awaitable[None]]
    ) -> None:
        for remaining_attempts in reversed(range(_FINAL_CHECK_ATTEMPTS)):
            try:
                await request()
            except RaftkvError as error:
                if not remaining_attempts:
                    raise InvariantViolation(
                        f"history: {server.name} should have this history, but: {error}"
                    ) from None
            else:
                return
            await asyncio.sleep(_RETRY_DELAY_S)

    async def _check_rollback_works(self) -> None:
        """Check that a new change can be rolled back after any faults, unless an archive is off or tiny."""
        members = self.clusters.list_member_servers()
        key = LONG_LIVED_KEYS[-1]
        if min(self.plan.archive_limits_bytes) < SMALL_ARCHIVE_BYTES:
            return
        diff_server = self.world.random.choice(members)
        rollback_server = self.world.random.choice(members)

        async def write_and_roll_back() -> None:
            # Request an empty diff, only to get the current point in time from its "to_moment".
            page = await self.clients.send_request(
                diff_server, "GET /v1/diff", {"key": key, "from": "0s", "limit": 0}
            )
            before_write = self.model.make_point_during_request(
                page["to_moment"],
                requested_at_ms=self.world.now_ms - _MAX_REQUEST_DURATION_MS,
                responded_at_ms=self.world.now_ms,
            )
            self.workload.submit_write(key, Put(key, self.workload.next_unique_value()))
            await asyncio.sleep(0.5)  # let the write complete
            skipped_keys = await self.clients.roll_back(
                rollback_server, KeySelector("key", key), before_write
            )
            if skipped_keys:
                raise RaftkvError(f"the rollback skipped {key!r}")

        await self._assert_eventually_succeeds(rollback_server, write_and_roll_back)


def _sample_points(random: Random, items: list[Any]) -> list[Any]:
    return random.sample(items, min(len(items), _SAMPLE_SIZE))
