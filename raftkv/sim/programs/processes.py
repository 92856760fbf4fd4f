"""A process of the user's program, with a supervisor that restarts it."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING

from raftkv.client.client import AsyncClient
from raftkv.errors import RaftkvError
from raftkv.sim.programs.host import ProgramLoop

if TYPE_CHECKING:
    from raftkv.sim.programs.run import Run

_START_MS = 10.0  # at most
_RESTART_MS = (500.0, 2_000.0)  # after a crash


def is_crash(error: BaseException) -> bool:
    """Whether it is one that programs must expect. NB: a ``TaskGroup`` wraps the errors of its tasks."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_crash, error.exceptions))
    return isinstance(error, RaftkvError)


class Process:
    def __init__(self, run: Run, name: str, main: Callable[[AsyncClient], Awaitable[object]]) -> None:
        self.name = name
        self.loop: ProgramLoop | None = None  # None while it is down
        self.has_finished = False
        self.late_crashes: list[str] = []  # after the end of the faults
        self._run = run
        self._world = run.world
        self._main = main
        run.world.after(run.world.random.uniform(0, _START_MS), self.start)

    def start(self) -> None:
        if self.loop is None and not self.has_finished:
            loop = self.loop = self._run.new_loop(self.name)
            self._world.tell(self.name, "starts", "running")
            loop.create_task(self._supervise(loop))

    def kill(self) -> None:
        if self.loop is not None:
            self._world.tell(self.name, "is killed", "down")
            self.loop.kill()
            self.loop = None

    async def _supervise(self, loop: ProgramLoop) -> None:
        crash: BaseException | None = None
        try:
            await loop.create_task(self._call_main())
        except (Exception, asyncio.CancelledError) as error:
            crash = error
        if crash is not None and not is_crash(crash):
            self._run.raised(self.name, crash)
            return
        await loop.cancel_tasks()
        loop.background(0.0, partial(self._exit, loop, crash))

    async def _call_main(self) -> None:
        running = self._main(self._run.new_client())
        if not inspect.isawaitable(running):
            raise TypeError(f"the function of the process {self.name!r} must be defined by async def")
        try:
            await running
        except (Exception, asyncio.CancelledError, KeyboardInterrupt):
            raise
        except BaseException as error:  # of pytest.fail() or sys.exit(): a task wouldn't just pass it on
            self._run.raised(self.name, error)

    def _exit(self, loop: ProgramLoop, crash: BaseException | None) -> None:
        self._run.check_tasks(loop)
        loop.kill()
        self.loop = None
        if crash is None:
            self.has_finished = True
            self._world.tell(self.name, "finishes", "finished")
            return
        while isinstance(crash, BaseExceptionGroup):
            crash = crash.exceptions[0]
        self._world.tell(self.name, f"crashes with {type(crash).__name__}", "down")
        if self._run.faults.have_ended:
            self.late_crashes.append(f"{type(crash).__name__}: {crash}")
        self._world.after(self._world.random.uniform(*_RESTART_MS), self.start)
