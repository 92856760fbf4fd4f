"""A simulation in which an operator pauses, resumes and triggers a schedule, and repeats its due times.

Meanwhile, nodes and schedulers fail, and the schedule's shard moves. After the faults, the schedule must obey
one more pause, trigger and resume.

In a second simulation, slow retries delay a schedule with ``missed="skip"``.
"""

import asyncio
from collections.abc import Callable
from contextlib import nullcontext, suppress
from datetime import UTC, datetime
from functools import partial
from random import Random
from unittest.mock import patch

from raftkv import AsyncClient, BadRequest, LockHeld, Run
from raftkv.client.recipes import lifecycle
from raftkv.client.schedules import schedule
from raftkv.sim.history.plan import HistoryPlan
from raftkv.sim.report import SimulationReport, run_and_report
from raftkv.sim.world.internals import disable_coroutine_finalizers
from raftkv.sim.world.sockets import SocketFaultRates
from raftkv.state_machine.store.history import Change
from tools.job_simulations.queue_clients import ProcessLoop
from tools.job_simulations.schedule_model import NAME, PREFIX, STRAY_KEYS, STRAY_VALUE, ScheduleModel, require
from tools.shared_client.store import RealClientSimulation
from tools.shared_client.workload import UNAVAILABLE

PROBES = (
    "schedule resumed",
    "manual run during a pause",
    "retry after a pause",
    "trigger joined a waiting one",
    "trigger conflicts with a waiting one",
    "due time repeated",
    "future due time rejected",
    "repeated run clears a failure",
    "manual run leaves a failure",
    "failure listed",
    "scheduler killed",
    "shard moved under shared clients",
)

_FAULTS = ("power_cut", "kill", "mass_power_cut", "transfer", "pause", "isolate", "snapshot")
_SOCKET_FAULTS = SocketFaultRates(lost=0.02, late=0.03, delayed=0.15)
_FAULTS_S = 30.0
_MOVE_PERIOD_S = 5.0
_MAX_REQUEST_GAP_S = 2.0
_MAX_FAULT_GAP_S = 6.0
_MAX_SCHEDULER_DOWN_MS = 4_000.0

_SCHEDULERS = ("s1", "s2")
_TTL_S = 2.0
_WORK_S = (0.0, 0.1, 0.5, 1.5)
_FAILURE_PROBABILITY = 0.4
# The due times that the operator repeats, in seconds from the latest one that the schedule has reached.
_REPEAT_OFFSETS_S = (-2, 0, 0, 0, 3)

# Time limit for the schedulers to react after the faults. It covers their backoff after errors.
_REACTION_TIMEOUT_S = 90.0
_POLL_S = 0.25

# Shorter than the real limit, to save time. It allows for a takeover, but not for one slow retry.
_MAX_LATENESS_S = 8.0
_SLOW_RETRY_S = (9.0, 11.0)
_SLOW_RETRY_ATTEMPTS = 3


def simulate_schedule(seed: int) -> SimulationReport:
    """Run the simulation for one seed."""
    return run_and_report(_ScheduleSimulation(seed))


def simulate_slow_retries(seed: int) -> SimulationReport:
    """Run the simulation of slow retries for one seed. With an odd seed, a takeover follows them."""
    with patch.object(schedule, "_MAX_LATENESS_S", _MAX_LATENESS_S):
        return run_and_report(_SlowRetrySimulation(seed))


class _ScheduleSimulation(RealClientSimulation):
    prefixes = (PREFIX,)
    actions = ("read", "write", "watch")
    interval_s = 1
    max_fault_kinds = 2

    def __init__(self, seed: int) -> None:
        random = Random(f"schedule of {seed}")
        plan = HistoryPlan(
            duration_ms=_FAULTS_S * 1000,
            archive_limits_bytes=(0,),
            fault_rates=tuple(
                (kind, 0.05) for kind in random.sample(_FAULTS, random.randint(0, self.max_fault_kinds))
            ),
            adds_second_group=seed % 4 >= 2,
        )
        super().__init__(seed, plan)
        self._schedule = ScheduleModel(self.world, self.interval_s)
        self._set_change_observer(self._schedule.record_changes)
        self._token = ""
        # Includes the loops of dead schedulers, so that their coroutines aren't closed.
        self._scheduler_loops: list[ProcessLoop] = []
        # The number of manual runs that the confirmed triggers demand, and that all triggers allow.
        self._min_manual_runs = 0
        self._max_manual_runs = 0

    def play(self) -> None:
        with (
            # The schedulers must not handle the signals of the real process, or store its id.
            patch.object(lifecycle, "stop_on_sigterm", lambda *_: nullcontext()),
            patch.object(schedule, "describe_current_process", lambda: b"scheduler"),
        ):
            try:
                super().play()
            finally:
                for loop in self._scheduler_loops:
                    loop.kill()
                disable_coroutine_finalizers()

    async def run_scenario(self) -> None:
        client = await self._start_schedule()
        await self._operate_with_faults(client)
        self._heal_groups()
        await self._check_controls_without_faults(client)
        runs = await self._retry_while_unavailable(partial(client.schedule_runs, NAME))
        require(bool(runs), "no run is listed")
        await client.close()

    async def _start_schedule(self) -> AsyncClient:
        """Store the stray keys, start the schedulers, and return a client once the first run has started."""
        model = self._schedule
        if self.plan.adds_second_group:
            await self.operators.add_second_group()
        if self.is_secured:
            self._token = str((await self._retry_while_unavailable(self._create_token)).token)
        client = self._connect(self._token)
        for key in STRAY_KEYS:
            await self._retry_while_unavailable(partial(client.put, key, STRAY_VALUE))
        for name in _SCHEDULERS:
            self._start_scheduler(name)
        await self._wait_until(lambda: model.scheduled_run_count > 0, "the first run never starts")
        return client

    # -- the schedulers ------------------------------------------------------------------------------------

    def _start_scheduler(self, name: str) -> None:
        self.world.record_timeline_event(name, "starts")
        loop = ProcessLoop(self.clusters.sockets, name)  # type: ignore[abstract]
        self._scheduler_loops.append(loop)
        loop.create_task(self._run_scheduler())

    async def _run_scheduler(self) -> None:
        try:
            async with self._connect(self._token) as client:
                await self._run_schedule(client)
        except Exception as error:
            self.world.fail(error)

    async def _run_schedule(self, client: AsyncClient) -> None:
        await client.schedule(
            NAME, "* * * * * *", self._work, missed="all", retry=True, max_attempts=2, ttl=_TTL_S
        )

    async def _work(self, run: Run) -> None:
        await asyncio.sleep(self.world.random.choice(_WORK_S))
        if self.world.random.random() < _FAILURE_PROBABILITY:
            raise RuntimeError(f"a deliberate failure of the run due at {run.due}")

    async def _inject_scheduler_faults(self) -> None:
        """Keep killing or pausing random schedulers."""
        world = self.world
        while True:
            await asyncio.sleep(world.random.uniform(0, _MAX_FAULT_GAP_S))
            loop = world.random.choice(self._scheduler_loops[-len(_SCHEDULERS) :])
            if loop.is_closed():
                continue
            duration_ms = world.random.uniform(0, _MAX_SCHEDULER_DOWN_MS)
            if world.random.random() < 0.5:
                world.record_timeline_event(loop.name, "is killed")
                world.probes["scheduler killed"] += 1
                loop.kill()
                world.call_later(duration_ms, partial(self._start_scheduler, loop.name))
            else:
                world.record_timeline_event(loop.name, f"is paused for {duration_ms:.0f} ms")
                loop.pause()
                world.call_later(duration_ms, loop.resume)

    # -- the operator --------------------------------------------------------------------------------------

    async def _operate_with_faults(self, client: AsyncClient) -> None:
        random = self.world.random
        self.clusters.sockets.faults = _SOCKET_FAULTS
        tasks = [
            self.clusters.start_client_task(self._move_shards([PREFIX.encode()], _MOVE_PERIOD_S)),
            self.clusters.start_client_task(self._inject_scheduler_faults()),
        ]
        requests = (self._pause, self._resume, self._resume, self._trigger, self._repeat, self._repeat)
        ends_at_s = self._loop.time() + _FAULTS_S
        while self._loop.time() < ends_at_s:
            await asyncio.sleep(random.uniform(0, _MAX_REQUEST_GAP_S))
            with suppress(*UNAVAILABLE):
                await self._check_listing(client)
                await random.choice(requests)(client)
        for task in tasks:
            task.cancel()

    async def _pause(self, client: AsyncClient) -> None:
        await client.pause_schedule(NAME)
        require(self._schedule.is_paused, "a pause returns without an effect")

    async def _resume(self, client: AsyncClient) -> None:
        await client.resume_schedule(NAME)
        require(not self._schedule.is_paused, "a resume returns without an effect")

    async def _repeat(self, client: AsyncClient) -> None:
        reached_s = self._schedule.handled_until_s
        due_s = int(reached_s) + self.world.random.choice(_REPEAT_OFFSETS_S)
        try:
            await self._trigger(client, due_s)
        except BadRequest:
            require(due_s > reached_s, "a past due time is rejected")
            self.world.probes["future due time rejected"] += 1

    async def _trigger(self, client: AsyncClient, due_s: float | None = None) -> None:
        model = self._schedule
        earlier_run_count = model.manual_run_count
        self._max_manual_runs += 1
        due = None if due_s is None else datetime.fromtimestamp(due_s, UTC)
        try:
            result = await client.trigger_schedule(NAME, due=due)
        except LockHeld:
            result = None
        # The triggers that have waited at some time during the request.
        concurrent = set(model.triggers[earlier_run_count:])
        if result is None:
            require(bool(concurrent - {due_s}), "a trigger is rejected without a conflict")
            self.world.probes["trigger conflicts with a waiting one"] += 1
        else:
            require(due_s in concurrent, "a trigger is confirmed, but no run has its due time")
            self.world.probes["trigger joined a waiting one"] += result.joined
        self._min_manual_runs = earlier_run_count + 1
        if result is None or result.joined:
            self._max_manual_runs -= 1
        require(len(model.triggers) <= self._max_manual_runs, "one trigger adds two runs")

    async def _check_listing(self, client: AsyncClient) -> None:
        model = self._schedule
        ended_attempt_count = model.ended_attempt_count
        listed = (await client.schedules()).get(NAME)
        # A moving shard may be omitted. Without a scheduler, a running attempt is listed as interrupted.
        if listed is None or (model.is_running and not listed.has_scheduler):
            return
        if model.ended_attempt_count == ended_attempt_count:
            failed_due_s = None if listed.failed_due is None else listed.failed_due.timestamp()
            require(failed_due_s == model.failed_due_s, f"{listed} has the wrong failed due time")
            self.world.probes["failure listed"] += failed_due_s is not None

    async def _check_controls_without_faults(self, client: AsyncClient) -> None:
        model = self._schedule
        for request in (self._pause, self._trigger):
            await self._retry_while_unavailable(partial(request, client))
        await self._wait_until(
            lambda: model.manual_run_count >= self._min_manual_runs, "a manual run never starts"
        )
        run_count = model.scheduled_run_count
        await self._retry_while_unavailable(partial(self._resume, client))
        await self._wait_until(lambda: model.scheduled_run_count > run_count, "no run follows the resume")

    async def _wait_until(self, condition: Callable[[], bool], problem: str) -> None:
        deadline = self._loop.time() + _REACTION_TIMEOUT_S
        while not condition():
            require(self._loop.time() < deadline, problem)
            await asyncio.sleep(_POLL_S)


class _SlowRetrySimulation(_ScheduleSimulation):
    """The backoff moves slow retries to the next due time. No node fails, so no run may be skipped."""

    interval_s = 40
    max_fault_kinds = 0

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self._is_takeover_pending = seed % 2 == 1
        self._set_change_observer(self._record_changes)

    async def run_scenario(self) -> None:
        client = await self._start_schedule()
        await self._wait_until(lambda: self._schedule.scheduled_run_count > 1, "no run follows the retries")
        require(not self._is_takeover_pending, "no takeover follows the retries")
        await client.close()

    def _record_changes(self, changes: list[Change]) -> None:
        self._schedule.record_changes(changes)
        if self._is_takeover_pending and self._schedule.ended_attempt_count == _SLOW_RETRY_ATTEMPTS:
            self._is_takeover_pending = False
            self.world.call_later(0, self._restart_schedulers)

    def _restart_schedulers(self) -> None:
        for loop in list(self._scheduler_loops):
            loop.kill()
            self._start_scheduler(loop.name)

    async def _run_schedule(self, client: AsyncClient) -> None:
        await client.schedule(
            NAME,
            f"@every {self.interval_s}s",
            self._work,
            missed="skip",
            retry=True,
            max_attempts=_SLOW_RETRY_ATTEMPTS,
            backoff=2 * self.interval_s,
            ttl=_TTL_S,
        )

    async def _work(self, run: Run) -> None:
        if run.attempt > 1:
            await asyncio.sleep(self.world.random.uniform(*_SLOW_RETRY_S))
        raise RuntimeError(f"a deliberate failure of the run due at {run.due}")
