"""``Sim``: what a simulated test can do."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from random import Random
from typing import TYPE_CHECKING, Any, TypeVar

from raftkv.client.client import AsyncClient
from raftkv.sim.programs.conditions import Check
from raftkv.sim.programs.host import ProgramLoop
from raftkv.sim.programs.processes import Process
from raftkv.sim.programs.services import ServiceProxy
from raftkv.verify.history import Operation

if TYPE_CHECKING:
    from raftkv.sim.programs.run import ProgramRun

C = TypeVar("C", bound=Check)

_CLIENT_TIMEOUT_S = 600.0  # longer than outages


class Sim:
    """One run of a test. ``seed`` determines all of it, including the random numbers of ``rng``."""

    def __init__(self, run: ProgramRun) -> None:
        self._run = run
        self.seed = run.seed
        self.rng = Random(f"test of {run.seed}")

    @property
    def now(self) -> float:
        """Virtual seconds since the start of the run, as ``time.monotonic()``."""
        return self._run.world.now_ms / 1000

    @property
    def history(self) -> list[Operation]:
        """All gets, puts and deletes so far, for ``raftkv.verify.check``. Keys are left out if they may also
        change in other ways, such as by transactions or expiry.
        """
        return self._run.history.operations()

    def process(
        self, name: str, function: Callable[..., Awaitable[object]], /, *args: Any, **options: Any
    ) -> None:
        """Start a process that runs ``await function(client, *args, **options)`` with a new ``AsyncClient``.

        It may be paused, cut off or killed. After a kill or a ``RaftkvError``, it starts again from the
        beginning. Any other exception fails the test. Raises ValueError if the name is in use.
        """
        _require_function(function, f"sim.process({name!r}, worker), not worker(...)")
        self._run.add_lane(name)
        self._run.add_process(Process(self._run, name, lambda client: function(client, *args, **options)))

    def service(self, name: str, fake: object) -> Any:
        """Put ``fake``, such as a database in memory, behind the simulated network.

        Returns an object with its attributes, whose methods must be awaited, except in checks that aren't
        async. Arguments and results are copied. Calls by processes may be delayed, and raise ``ServiceError``
        if the request or the response is lost. Raises ValueError if the name is in use.
        """
        if isinstance(fake, type):
            raise TypeError(
                f"expected an object, got a class: write sim.service({name!r}, {fake.__name__}())"
            )
        self._run.add_lane(name)
        return ServiceProxy(self._run.new_loop(name), name, fake)

    def client(self) -> AsyncClient:
        """A new client, to prepare and check data. It waits until outages are over, and needn't be closed."""
        return self._run.new_client(timeout=_CLIENT_TIMEOUT_S)

    def always(self, check: C) -> C:
        """``check()`` must be true after every step of every process. It may use ``assert`` instead of
        ``return``. Returns ``check``, so this can be a decorator.
        """
        _require_function(check, "sim.always(lambda: ...)")
        self._run.conditions.always.append(check)
        return check

    def eventually(self, check: C) -> C:
        """As ``always``, but at the end of the run, after the faults. ``check`` may be async. While it is
        false and processes still run, it is repeated, for up to ten times the test's ``duration``.
        """
        _require_function(check, "sim.eventually(lambda: ...)")
        self._run.conditions.eventually.append(check)
        return check

    def log(self, text: object) -> None:
        """Add a line to the story, after the name of the calling process."""
        loop = asyncio.get_running_loop()
        assert isinstance(loop, ProgramLoop)
        loop.tell(str(text))


def _require_function(given: object, example: str) -> None:
    if not callable(given):
        raise TypeError(f"expected a function, got a {type(given).__name__}: write {example}")
