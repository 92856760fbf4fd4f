"""``Sim``, the API with which a simulation test adds processes, fake services and conditions."""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any

from raftkv.client.async_client import AsyncClient
from raftkv.sim.programs.conditions import ConditionFunction
from raftkv.sim.programs.host import ProgramLoop
from raftkv.sim.programs.processes import SimProcess
from raftkv.sim.programs.run import ProgramRun
from raftkv.sim.programs.services import ServiceProxy
from raftkv.verify.history import Operation

# Long enough to outlast a simulated outage, unless the program uses TTLs of minutes: outages scale with TTLs.
_CLIENT_TIMEOUT_S = 600.0


class Sim:
    """One run of a simulated test, which ``simulate`` passes to the test function.

    The test function itself is never paused or killed. Processes that never finish are allowed, and the other
    tasks of one that returns are cancelled. The simulation differs from a real program in these ways:

    - On SIGTERM, a process's handler from ``loop.add_signal_handler`` runs. Without one, its workers,
      schedules and ``run_as_leader`` shut down gracefully, and with neither, it exits as if killed. It always
      restarts. A ``signal.signal`` handler is never called.
    - A clock function that was saved before the test returns the real time. So do the clocks that a module
      reads while it is imported, even if that happens during a run.
    - Processes can share an ``asyncio.Event`` or ``Queue``. But a killed process remains among a queue's
      waiters, and keeps any ``asyncio.Lock``. Put those into a fake service.
    - ``os.stat``, I/O in C extensions, and I/O on files and connections from before the test aren't detected.
    - Nodes detect an unresponsive leader after 2 s, and an expired lease up to 1 s late.
    - A replay differs if the program depends on the order of a ``set`` or of ``asyncio.as_completed``, or
      creates a ``Random()`` without a seed.

    Most faults strike just before or after a request, or while a write commits. A third of the runs have a
    proxy that ends connections after 2 to 60 idle seconds, and a fifth a TCP load balancer. In another fifth,
    a web server may take a node's address, and in a quarter, a process is denied access for a while.

    Attributes:
        seed: The number that determines everything that happens in this run.
        rng: A random number generator for the test, which also depends only on the seed.
    """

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
        """The linearizable gets, and the puts and deletes so far, for ``raftkv.verify.check``.

        Keys that may also change in other ways, such as by transactions or expiry, are omitted.
        """
        return self._run.history.to_operations()

    def process(
        self, name: str, function: Callable[..., Awaitable[object]], /, *args: Any, **options: Any
    ) -> None:
        """Start a simulated process that runs ``await function(client, *args, **options)``.

        The process may be paused, partitioned or killed. After a kill or a ``RaftkvError``, it restarts from
        the beginning. Any other exception fails the test.

        Args:
            name: The name of the process in reports.
            function: An async function. Each time it starts, it gets a new ``AsyncClient``.
            *args: Further arguments for the function.
            **options: Keyword arguments for the function.

        Raises:
            TypeError: ``function`` can't be called.
            ValueError: The name is in use.
        """
        _require_function(function, f"sim.process({name!r}, worker), not worker(...)")
        self._run.add_timeline_participant(name)
        self._run.add_process(SimProcess(self._run, name, lambda client: function(client, *args, **options)))

    def service(self, name: str, fake: object) -> Any:
        """Put a fake service, such as an in-memory database, behind the simulated network.

        Arguments and results are copied. Calls by processes may be delayed, and raise ``ServiceError`` if the
        request or the response is lost.

        Args:
            name: The name of the service in reports.
            fake: Any object whose methods are the calls of the service.

        Returns:
            An object with the attributes of the fake. Its methods must be awaited, except in checks that
            aren't async.

        Raises:
            TypeError: ``fake`` is a class instead of an object.
            ValueError: The name is in use.
        """
        if isinstance(fake, type):
            raise TypeError(
                f"expected an object, got a class: write sim.service({name!r}, {fake.__name__}())"
            )
        self._run.add_timeline_participant(name)
        return ServiceProxy(self._run.new_loop(name), name, fake)

    def client(self) -> AsyncClient:
        """Create a client for the test itself, to prepare and check data.

        Returns:
            A client with a timeout of 600 virtual seconds, which outlasts an outage unless your program uses
            TTLs of minutes. You needn't close it.
        """
        return self._run.new_client(timeout=_CLIENT_TIMEOUT_S)

    def always[C: ConditionFunction](self, check: C) -> C:
        """Add an invariant, which must hold after every step of every process.

        Args:
            check: A function without parameters that returns whether the invariant holds, or uses ``assert``.
                It can't be async.

        Returns:
            ``check``, so that this can be used as a decorator.

        Raises:
            TypeError: ``check`` can't be called.
        """
        _require_function(check, "sim.always(lambda: ...)")
        self._run.conditions.always_conditions.append(check)
        return check

    def eventually[C: ConditionFunction](self, check: C) -> C:
        """Add a condition that must hold at the end of the run, after the faults have ended.

        While it is false and processes still run, it is checked again, for up to ten times the test's
        ``duration``.

        Args:
            check: A function without parameters that returns whether the condition holds, or uses ``assert``.
                It may be async.

        Returns:
            ``check``, so that this can be used as a decorator.

        Raises:
            TypeError: ``check`` can't be called.
        """
        _require_function(check, "sim.eventually(lambda: ...)")
        self._run.conditions.eventually_conditions.append(check)
        return check

    def log(self, text: object) -> None:
        """Add a line to the report of this run, under the name of the calling process.

        Args:
            text: The line, which is converted with ``str``.
        """
        loop = asyncio.get_running_loop()
        assert isinstance(loop, ProgramLoop)
        loop.add_to_timeline(str(text))


SimTestFunction = Callable[[Sim], Awaitable[object]]


def _require_function(value: object, example: str) -> None:
    if not callable(value):
        raise TypeError(f"expected a function, got a {type(value).__name__}: write {example}")
