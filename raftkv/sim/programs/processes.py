"""A process of the user's program, with a supervisor that restarts it."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

from raftkv.client.async_client import AsyncClient
from raftkv.sim.programs.host import ProgramLoop, is_expected_crash
from raftkv.sim.world.world import SimWorld

# A process that crashes this often after the faults have ended gets a warning.
_CRASH_LOOP_THRESHOLD = 10

# A process first starts within this time.
_MAX_START_DELAY_MS = 10.0

# After a crash or a deployment, a process restarts after a delay in this range.
_RESTART_DELAY_MS = (500.0, 2_000.0)

# A process is killed this long after SIGTERM, as in Kubernetes.
_GRACE_PERIOD_MS = 30_000.0


class ProcessSupervisor(Protocol):
    """What a process needs of its run."""

    world: SimWorld
    duration_ms: float

    @property
    def faults_have_ended(self) -> bool: ...

    def new_loop(self, name: str) -> ProgramLoop: ...

    def new_client(self) -> AsyncClient: ...

    def check_tasks(self, loop: ProgramLoop) -> None: ...

    def report_exception(self, name: str, error: BaseException) -> None: ...


class SimProcess:
    def __init__(
        self, run: ProcessSupervisor, name: str, main: Callable[[AsyncClient], Awaitable[object]]
    ) -> None:
        self.name = name

        # This is None while the process is down.
        self.loop: ProgramLoop | None = None
        self.has_finished = False

        # These crashes happened after the end of the faults.
        self._late_crashes: list[str] = []
        # This is true once the process has got SIGTERM.
        self._is_redeploying = False
        self._run = run
        self._world = run.world
        self._main = main
        run.world.call_later(run.world.random.uniform(0, _MAX_START_DELAY_MS), self.start)

    def start(self) -> None:
        if self.loop is None and not self.has_finished:
            loop = self.loop = self._run.new_loop(self.name)
            self._is_redeploying = False
            self._world.record_step(self.name, "starts", "running")
            loop.create_task(self._call_main()).add_done_callback(partial(self._on_main_task_done, loop))

    @property
    def warning(self) -> str:
        """A reason why the process may never have done its work, or "", for the end of a run.

        No ``always`` condition notices a process that does nothing.
        """
        if len(self._late_crashes) >= _CRASH_LOOP_THRESHOLD and not self.has_finished:
            return f"{self.name} keeps crashing even without faults: {self._late_crashes[-1]}"
        if (loop := self.loop) is None:
            return ""
        if loop.longest_sleep_ms > self._run.duration_ms:
            return (
                f"{self.name} sleeps for {loop.longest_sleep_ms / 1000:.0f} s, so what follows isn't tested. "
                "Sleep less, or raise duration=. To wait for ever, use await asyncio.Event().wait()"
            )
        if loop.held_locks and self._world.now_ms - loop.waiting_since_ms > self._run.duration_ms / 2:
            return f"{self.name} holds a lock, and keeps waiting for another one: is that a deadlock?"
        return ""

    def kill(self) -> None:
        if self.loop is not None:
            self._world.record_step(self.name, "is killed", "down")
            self.loop.kill()
            self.loop = None

    def redeploy(self) -> None:
        """Sends SIGTERM, and starts a new process when the current process has ended."""
        if (loop := self.loop) is None or self._is_redeploying:
            return

        def terminate(why: str) -> None:
            if self.loop is loop:
                self._world.record_step(self.name, why, "down")
                loop.kill()
                self.loop = None
                self._schedule_restart()

        self._is_redeploying = True
        self._world.record_step(self.name, "gets SIGTERM for a deployment")
        loop.call_soon(loop.sigterm.deliver, partial(terminate, "is ended by SIGTERM"))
        self._world.call_later(
            _GRACE_PERIOD_MS, partial(terminate, "is killed, because it hasn't stopped in time")
        )

    def _schedule_restart(self) -> None:
        self._world.call_later(self._world.random.uniform(*_RESTART_DELAY_MS), self.start)

    async def _call_main(self) -> BaseException | None:
        """Runs the process's function, and returns the error that it has crashed with, or None."""
        try:
            running = self._main(self._run.new_client())
            if not inspect.isawaitable(running):
                raise TypeError(f"the function of the process {self.name!r} must be defined by async def")
            await running
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            if is_expected_crash(error):
                return error
            if not isinstance(error, SystemExit) or error.code:
                self._run.report_exception(self.name, error)
        return None

    def _on_main_task_done(self, loop: ProgramLoop, main: asyncio.Task[BaseException | None]) -> None:
        """Cancels the other tasks of a process whose function has returned, as ``asyncio.run`` does."""
        others = loop.running_tasks
        for task in others:
            task.cancel()

        async def end() -> None:
            if others:
                await asyncio.wait(others)
            loop.run_in_background(0.0, partial(self._exit, loop, main.result()))

        loop.create_task(end())

    def _exit(self, loop: ProgramLoop, crash: BaseException | None) -> None:
        self._run.check_tasks(loop)
        loop.kill()
        self.loop = None
        if crash is None and self._is_redeploying:
            self._world.record_step(self.name, "stops", "down")
            self._schedule_restart()
            return
        if crash is None:
            self.has_finished = True
            self._world.record_step(self.name, "finishes", "finished")
            return
        while isinstance(crash, BaseExceptionGroup):
            crash = crash.exceptions[0]
        self._world.record_step(self.name, f"crashes with {type(crash).__name__}", "down")
        if self._run.faults_have_ended:
            self._late_crashes.append(f"{type(crash).__name__}: {crash}")
        self._schedule_restart()
