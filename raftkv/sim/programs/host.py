"""The event loop of a simulated process: it has connections, and can be killed without any cleanup."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn, Protocol

from raftkv.errors import RaftkvError
from raftkv.sim.programs.conditions import Conditions
from raftkv.sim.programs.sigterm import Sigterm
from raftkv.sim.world.internals import unretrieved_error
from raftkv.sim.world.network_loop import NetworkLoop
from raftkv.sim.world.sockets import Sockets
from raftkv.sim.world.world import World

# Stories use this name for the test function.
TEST = "test"
USE_A_FAKE = "Replace it with an object in memory, and pass that to sim.service()"
USE_TASKS = "Call the function directly, or use asyncio.create_task() or sim.process()"


class NotSimulated(RuntimeError):
    """Simulated code has used something real, such as a file, a socket or a thread."""


def is_crash(error: BaseException) -> bool:
    """Whether programs must expect ``error``.

    It may be a group, as a ``TaskGroup`` wraps its tasks' errors.
    """
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_crash, error.exceptions))
    return isinstance(error, RaftkvError)


class Hosts(Protocol):
    """What the hosts of one run share."""

    world: World
    sockets: Sockets
    conditions: Conditions
    loops: list[HostLoop]

    def is_node(self, host: str) -> bool: ...

    def raised(self, name: str, error: BaseException) -> None: ...


def _refused(call: str) -> Any:
    return lambda loop, *args, **options: loop.refuse(call, USE_A_FAKE)


class HostLoop(NetworkLoop):
    """The event loop of a node, and the base of ``ProgramLoop``. All hosts have the same clock."""

    def __init__(self, run: Hosts, name: str) -> None:
        super().__init__(run.sockets, name)
        self._began_ms = 0.0
        self.run = run
        run.loops.append(self)

    def kill(self) -> None:
        """Ends the process. Its coroutines aren't closed, because that would run their ``finally`` blocks."""
        if not self._closed:
            self._closed = self._pass_due = True
            self.sockets.reset_all(self)


class ProgramLoop(HostLoop):
    """The event loop of a process that runs the user's code."""

    def __init__(self, run: Hosts, name: str) -> None:
        super().__init__(run, name)

        # The process believes that it holds this many locks and leaderships.
        self.held = 0

        # Since this time, the process has been waiting for a lock or a leadership.
        self.waits_since_ms = float("inf")
        self.longest_sleep_ms = 0.0
        self.sigterm = Sigterm(self)
        self.failed_tasks: list[asyncio.Task[Any]] = []
        self.after_callback = lambda: run.conditions.check_always(name)

    def tell(self, what: str) -> None:
        """Adds a step of this process to the story."""
        self.run.conditions.show_variables(self.name)
        self.run.world.tell(self.name, what)

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        task = super().create_task(coro, name=options.get("name"), context=options.get("context"))
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        if (error := unretrieved_error(task)) is not None:
            self.failed_tasks.append(task)
            # NB: What pytest.fail() raises is no Exception.
            fails_test = isinstance(error, AssertionError) or not isinstance(error, Exception)

            # The error is reported at once, because a kill may come before the task is awaited.
            if fails_test and self.name != TEST:
                self.run.raised(self.name, error)

    def lost_errors(self) -> list[BaseException]:
        """Returns the exceptions of tasks that were never awaited."""
        return [
            error for task in self.failed_tasks if unretrieved_error(task) and (error := task.exception())
        ]

    @property
    def running_tasks(self) -> list[asyncio.Task[Any]]:
        return [] if self._closed else [task for task in self._tasks if not task.done()]

    def get_exception_handler(self) -> Any:
        return self._handler

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """Fails the run for an unexpected error of a callback, or of a future that was never awaited."""
        error = context.get("exception")
        if error is not None and not isinstance(error, asyncio.CancelledError) and not is_crash(error):
            self.run.raised(self.name, error)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if self._handler is not None:
            super().call_exception_handler(context)
        elif not self._closed:
            self.default_exception_handler(context)

    def set_debug(self, enabled: bool) -> None:
        """Does nothing, because debug mode would only report callbacks that are slow in real time."""

    async def create_connection(  # type: ignore[override]
        self, protocol_factory: Callable[[], asyncio.Protocol], host: str = "", port: int = 0, **options: Any
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        if not self.run.is_node(host):
            advice = f"{USE_A_FAKE}. For raftkv, use the process's client, or AsyncClient() without endpoints"
            self.refuse(f"A connection to {host}:{port}", advice)
        return await super().create_connection(protocol_factory, host, port)

    def add_signal_handler(self, sig: int, callback: Callable[..., object], *args: Any) -> None:  # type: ignore[override]
        """Sets the handler of SIGTERM, the only signal that a simulated process gets and can handle."""
        if sig == signal.SIGTERM:
            self.sigterm.handler = partial(callback, *args)

    def remove_signal_handler(self, sig: int) -> bool:
        if sig == signal.SIGTERM:
            self.sigterm.handler = None
        return True

    def refuse(self, call: str, advice: str) -> NoReturn:
        """Raises ``NotSimulated``. The test fails even if the program catches it."""
        error = NotSimulated(f"{call} can't be simulated. {advice}.")
        self.run.raised(self.name, error)
        raise error

    def run_in_executor(self, *args: Any) -> NoReturn:  # type: ignore[override]
        self.refuse("A thread of asyncio.to_thread() or run_in_executor()", USE_TASKS)

    getaddrinfo = _refused("A host name lookup by getaddrinfo()")
    create_server = _refused("A server of asyncio.start_server() or create_server()")
    create_unix_server = _refused("create_unix_server()")
    create_unix_connection = _refused("create_unix_connection()")
    create_datagram_endpoint = _refused("create_datagram_endpoint()")
    subprocess_exec = _refused("asyncio.create_subprocess_exec()")
    subprocess_shell = _refused("asyncio.create_subprocess_shell()")
    sock_connect = _refused("A connection by sock_connect()")
    sock_accept = sock_recv = sock_recv_into = sock_sendall = _refused("A real socket")
    add_reader = add_writer = _refused("A file descriptor in add_reader() or add_writer()")
    connect_read_pipe = connect_write_pipe = _refused("A real pipe")
