"""Scheduled runs on one of several processes. They elect a leader, which claims each instant before it runs.

| key | value |
|---|---|
| ``schedules/{NAME}/state`` | JSON: the expression, its time zone, the last instant, and the number of runs |
| ``schedules/{NAME}/runs/NUMBER`` | JSON: one of the last runs |

The election is ``schedules/{NAME}/leader``. Every write has the condition that its sender still leads, so an
instant is claimed once, even if a paused process continues as though it were the leader.
"""

from __future__ import annotations

import json
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal, get_args

from raftkv.client.errors import LockLost
from raftkv.client.operations import Compare, Delete, Operation, Put, Txn
from raftkv.client.recipes.base import RecipeCalls, logger, prefix_of
from raftkv.client.recipes.clock import REFRESH_S, ClusterClock
from raftkv.client.recipes.cron import Cron
from raftkv.client.recipes.leader import awaitable
from raftkv.client.recipes.locks import AsyncLeadership, this_process
from raftkv.client.runtime.interface import Runtime

Missed = Literal["once", "all", "skip"]
KEPT_RUNS = 100
_ON_TIME_S = 60.0  # with "skip", a run may still begin this late
_MAX_ERROR_CHARS = 500


class RunInterrupted(LockLost):
    """Raised by a function that has stopped early because the leadership was about to end."""


@dataclass(frozen=True, slots=True)
class RunRecord:
    """A run of a schedule, as it is stored.

    Attributes:
        due: The instant for which it was scheduled, in the schedule's time zone.
        status: ``running``, ``succeeded``, ``failed``, or ``interrupted`` if its process died or lost the
            election. The next leader records that.
        process: The process that has claimed it.
        started: When it began, by the cluster's clock.
        ended: When it ended. None if it is running or was interrupted.
        error: If it has failed, the exception.
    """

    due: datetime
    status: str
    process: str
    started: datetime
    ended: datetime | None = None
    error: str | None = None


class Run:
    """A run that this process has claimed. It is the argument of a scheduled function.

    Attributes:
        due: The instant for which it was scheduled, in the schedule's time zone. A run that is retried has
            the same one, so it can serve as an idempotency key.
        fencing_token: A number that is larger for each later run.
    """

    def __init__(self, due: datetime, fencing_token: int, leadership: AsyncLeadership) -> None:
        self.due = due
        self.fencing_token = fencing_token
        self._leadership = leadership

    @property
    def lost(self) -> bool:
        """Whether another process may have taken over. A long blocking function should then return."""
        return self._leadership.lost

    @property
    def valid_until(self) -> float:
        """The ``time.monotonic()`` until which no other process takes over. It moves on with each renewal."""
        return self._leadership.valid_until

    def held(self) -> Compare:
        """Create the condition that no other process has taken over, which the cluster checks.

        Returns:
            A condition for ``when`` of a transaction.
        """
        return self._leadership.held()


class Schedule:
    """The work of the leader. Raises ``ValueError`` for invalid arguments."""

    def __init__(
        self,
        runtime: Runtime,
        calls: RecipeCalls,
        name: str,
        cron: Cron,
        function: Callable[[Run], Awaitable[object]],
        *,
        clock: ClusterClock,
        missed: Missed,
        retry: bool,
    ) -> None:
        if missed not in get_args(Missed):
            raise ValueError(f"missed must be one of {', '.join(get_args(Missed))}, got {missed!r}")
        cron.after(time.time())
        self._runtime, self._calls, self._clock = runtime, calls, clock
        self._name, self._cron, self._function = name, cron, function
        self._missed, self._retry = missed, retry
        self._prefix = prefix_of("schedules", name)
        self.election = f"{self._prefix}leader"

    async def work(self, leadership: AsyncLeadership) -> None:
        """Until it raises ``LockLost``, or the error of a call."""
        state = await self._take_over(leadership)
        while True:
            due = self._cron.after(state["last"])
            while (left_s := due - await self._clock.read()) > 0:
                with suppress(TimeoutError):
                    async with self._runtime.timeout(min(left_s, REFRESH_S)):
                        await leadership.wait_lost()
                leadership.check()
            if self._missed != "all":
                due = self._cron.last(due, self._clock.now())
            state["last"] = due
            if self._missed == "skip" and self._clock.now() - due > _ON_TIME_S:
                logger.warning("The schedule %r skips its run of %s", self._name, self._cron.local(due))
            else:
                await self._run(leadership, state, due)

    async def _take_over(self, leadership: AsyncLeadership) -> dict[str, Any]:
        """Returns the state. If the schedule is unchanged, so is its next instant."""
        now = await self._clock.read()
        stored = {item.key: item.json() async for item in self._calls.scan(self._prefix)}
        state: dict[str, Any] = stored.get(self._state_key, {"runs": 0})
        setting = {"cron": self._cron.expression, "timezone": self._cron.timezone}
        if state | setting != state:
            state |= setting | {"last": max(now, state.get("last", 0))}
            await self._write(leadership, _put(self._state_key, state))
        if state["last"] > now + _ON_TIME_S:
            logger.warning(
                "The schedule %r pauses until %s, which it had reached before the cluster's clocks were set "
                "back. To begin anew, delete the keys below %r, and restart this process",
                self._name,
                self._cron.local(state["last"]),
                self._prefix,
            )
        key = self._run_key(state["runs"])
        if (run := stored.get(key)) is not None and run["status"] == "running":
            interrupted = _put(key, run | {"status": "interrupted"})
            if self._retry:
                await self._run(
                    leadership, state, datetime.fromisoformat(run["due"]).timestamp(), interrupted
                )
            else:
                await self._write(leadership, interrupted)
        logger.info(
            "The schedule %r is next due at %s", self._name, self._cron.local(self._cron.after(state["last"]))
        )
        return state

    async def _run(
        self, leadership: AsyncLeadership, state: dict[str, Any], due: float, *also: Operation
    ) -> None:
        state["runs"] += 1
        key, local = self._run_key(state["runs"]), self._cron.local(due)
        process = this_process().decode(errors="replace")
        run = {"due": local.isoformat(), "status": "running", "process": process, "started": self._now()}
        oldest = Delete(self._run_key(state["runs"] - KEPT_RUNS))
        token = await self._write(leadership, _put(self._state_key, state), _put(key, run), oldest, *also)
        try:
            await awaitable(self._function(Run(local, token, leadership)))
        except RunInterrupted:
            raise
        except Exception as error:
            leadership.check()  # then it was interrupted, and hasn't failed
            logger.exception("The run of %s of the schedule %r has failed: %r", local, self._name, error)
            run |= {"status": "failed", "error": repr(error)[:_MAX_ERROR_CHARS]}
        else:
            run["status"] = "succeeded"
        await self._write(leadership, _put(key, run | {"ended": self._now()}))

    async def _write(self, leadership: AsyncLeadership, *operations: Operation) -> int:
        result = await self._calls.commit(Txn((leadership.held(),), operations))
        if not result.succeeded:
            raise LockLost(f"another process has taken over the schedule {self._name!r}")
        return result.revision

    def _now(self) -> str:
        return self._cron.local(self._clock.now()).isoformat()

    @property
    def _state_key(self) -> str:
        return f"{self._prefix}state"

    def _run_key(self, number: int) -> str:
        return f"{self._prefix}runs/{number:012}"


def _put(key: str, document: dict[str, Any]) -> Put:
    return Put(key, json.dumps(document), "application/json")


async def read_runs(calls: RecipeCalls, name: str) -> tuple[RunRecord, ...]:
    """The newest first."""
    found = []
    async for item in calls.scan(f"{prefix_of('schedules', name)}runs/", reverse=True):
        run = item.json()
        times = {
            each: datetime.fromisoformat(run[each]) for each in ("due", "started", "ended") if each in run
        }
        found.append(RunRecord(**run | times))
    return tuple(found)
