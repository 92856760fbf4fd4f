"""The lifecycle of a simulated user process: startup, crashes, redeployments and restarts."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

from raftkv.client.async_client import AsyncClient
from raftkv.sim.programs.host import ProgramLoop, is_expected_crash
from raftkv.sim.world.world import SimWorld

# Warn about a process that crashes this many times after fault injection has ended.
_CRASH_LOOP_THRESHOLD = 10

# Maximum random delay before a process first starts.
_MAX_START_DELAY_MS = 10.0

# Minimum and maximum delay before a restart after a crash or a redeployment.
_RESTART_DELAY_RANGE_MS = (500.0, 2_000.0)

# Time between SIGTERM and SIGKILL, as in Kubernetes.
_GRACE_PERIOD_MS = 30_000.0


class ProgramRunProtocol(Protocol):
    """The subset of ``ProgramRun`` that a ``SimProcess`` uses."""

    world: SimWorld
    duration_ms: float

    @property
    def has_fault_injection_ended(self) -> bool: ...

    def new_loop(self, name: str) -> ProgramLoop: ...

    def new_client(self) -> AsyncClient: ...

    def fail_on_unretrieved_errors(self, loop: ProgramLoop) -> None: ...

    def fail_with_exception(self, name: str, error: BaseException) -> None: ...


class SimProcess:
    """A process that runs the user's function ``main``, with a new event loop and client at every start."""

    def __init__(
        self, run: ProgramRunProtocol, name: str, main: Callable[[AsyncClient], Awaitable[object]]
    ) -> None:
        self.name = name

        # None while the process is down.
        self.loop: ProgramLoop | None = None
        self.has_finished = False

        # Error messages of the crashes that occurred after fault injection ended.
        self._crashes_after_faults: list[str] = []
        # True from SIGTERM until the next start.
        self._is_redeploying = False
        self._program_run = run
        self._world = run.world
        self._main = main
        run.world.call_later(run.world.random.uniform(0, _MAX_START_DELAY_MS), self.start)

    def start(self) -> None:
        if self.loop is None and not self.has_finished:
            loop = self.loop = self._program_run.new_loop(self.name)
            self._is_redeploying = False
            self._world.record_timeline_event(self.name, "starts", "running")
            loop.create_task(self._call_main()).add_done_callback(partial(self._on_main_task_done, loop))

    @property
    def no_progress_warning(self) -> str:
        """An end-of-run warning that the process may never have done its work, or "" if there is none.

        The warning is needed because a process that does nothing violates none of the test's invariants.
        """
        if len(self._crashes_after_faults) >= _CRASH_LOOP_THRESHOLD and not self.has_finished:
            return f"{self.name} keeps crashing even without faults: {self._crashes_after_faults[-1]}"
        if (loop := self.loop) is None:
            return ""
        if loop.longest_sleep_ms > self._program_run.duration_ms:
            return (
                f"{self.name} sleeps for {loop.longest_sleep_ms / 1000:.0f} s, so what follows isn't tested. "
                "Sleep less, or raise duration=. To wait forever, use await asyncio.Event().wait()"
            )
        # ``waiting_for_lock_since_ms`` is infinite unless the process is waiting for a lock.
        if (
            loop.held_lock_count
            and self._world.now_ms - loop.waiting_for_lock_since_ms > self._program_run.duration_ms / 2
        ):
            return f"{self.name} holds a lock, and keeps waiting for another one: is that a deadlock?"
        return ""

    def kill(self) -> None:
        if self.loop is not None:
            self._world.record_timeline_event(self.name, "is killed", "down")
            self.loop.kill()
            self.loop = None

    def redeploy(self) -> None:
        """Send SIGTERM, and restart the process after it exits."""
        if (loop := self.loop) is None or self._is_redeploying:
            return

        def terminate(description: str) -> None:
            # Do nothing if the process that got the signal has already exited.
            if self.loop is loop:
                self._world.record_timeline_event(self.name, description, "down")
                loop.kill()
                self.loop = None
                self._schedule_restart()

        self._is_redeploying = True
        self._world.record_timeline_event(self.name, "gets SIGTERM for a deployment")
        loop.call_soon(loop.sigterm.deliver, partial(terminate, "is ended by SIGTERM"))
        self._world.call_later(
            _GRACE_PERIOD_MS, partial(terminate, "is killed, because it hasn't stopped in time")
        )

    def _schedule_restart(self) -> None:
        self._world.call_later(self._world.random.uniform(*_RESTART_DELAY_RANGE_MS), self.start)

    async def _call_main(self) -> BaseException | None:
        """Run the process's function, and return the error if it crashes as expected (``RaftkvError``).

        Any other exception fails the run, except for ``KeyboardInterrupt`` and a successful ``SystemExit``.
        """
        try:
            awaitable = self._main(self._program_run.new_client())
            if not inspect.isawaitable(awaitable):
                raise TypeError(f"the function of the process {self.name!r} must be defined with async def")
            await awaitable
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            if is_expected_crash(error):
                return error
            if not isinstance(error, SystemExit) or error.code:
                self._program_run.fail_with_exception(self.name, error)
        return None

    def _on_main_task_done(self, loop: ProgramLoop, main_task: asyncio.Task[BaseException | None]) -> None:
        """Cancel and await the remaining tasks, as ``asyncio.run`` does, and then exit the process."""
        remaining_tasks = loop.running_tasks
        for task in remaining_tasks:
            task.cancel()

        async def wait_and_exit() -> None:
            if remaining_tasks:
                await asyncio.wait(remaining_tasks)
            # The teardown kills the loop, so it must run outside of it.
            loop.call_later_in_simulated_thread(
                0.0, partial(self._tear_down_and_maybe_restart, loop, main_task.result())
            )

        loop.create_task(wait_and_exit())

    def _tear_down_and_maybe_restart(self, loop: ProgramLoop, crash: BaseException | None) -> None:
        """Tear down the process, and schedule a restart if it crashed or is being redeployed."""
        self._program_run.fail_on_unretrieved_errors(loop)
        loop.kill()
        self.loop = None
        if crash is None and self._is_redeploying:
            self._world.record_timeline_event(self.name, "stops", "down")
            self._schedule_restart()
            return
        if crash is None:
            self.has_finished = True
            self._world.record_timeline_event(self.name, "finishes", "finished")
            return
        while isinstance(crash, BaseExceptionGroup):
            crash = crash.exceptions[0]
        self._world.record_timeline_event(self.name, f"crashes with {type(crash).__name__}", "down")
        if self._program_run.has_fault_injection_ended:
            self._crashes_after_faults.append(f"{type(crash).__name__}: {crash}")
        self._schedule_restart()
