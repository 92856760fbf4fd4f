"""Event loops for the hosts in a simulation of a user's program.

A host is a raftkv node, a process of the user's program, a fake service or the test function. Each host has
its own event loop, which uses simulated sockets and can be killed without running any cleanup code.
"""

import asyncio
import signal
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn, Protocol

from raftkv.errors import RaftkvError
from raftkv.sim.programs.conditions import ConditionChecker
from raftkv.sim.programs.sigterm import SigtermDispatcher
from raftkv.sim.world.internals import get_unretrieved_error
from raftkv.sim.world.network_loop import NetworkLoop
from raftkv.sim.world.sockets import SocketNetwork
from raftkv.sim.world.world import SimWorld

# The test function's process name in the timeline of a run.
TEST_PROCESS = "test"
USE_FAKE_HINT = "Replace it with an object in memory, and pass that to sim.service()"
USE_TASKS_HINT = "Call the function directly, or use asyncio.create_task() or sim.process()"


class NotSimulated(RuntimeError):
    """Simulated code used a real resource, such as a file, a socket or a thread."""


def is_expected_crash(error: BaseException) -> bool:
    """Return whether ``error`` is a ``RaftkvError``, which crashes a process without failing the test.

    An exception group, as raised by a ``TaskGroup``, is expected if all of its exceptions are.
    """
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_expected_crash, error.exceptions))
    return isinstance(error, RaftkvError)


class HostLoopOwner(Protocol):
    """The subset of ``ProgramRun`` that event loops use."""

    world: SimWorld
    sockets: SocketNetwork
    conditions: ConditionChecker
    loops: list[HostLoop]

    def is_node(self, host: str) -> bool: ...

    def fail_with_exception(self, name: str, error: BaseException) -> None: ...


def _make_unsupported_method(operation: str) -> Any:
    """Return an event loop method that raises ``NotSimulated``, naming ``operation`` in the message."""
    return lambda loop, *args, **options: loop.raise_not_simulated(operation, USE_FAKE_HINT)


class HostLoop(NetworkLoop):
    """The event loop of a node, and the base class of ``ProgramLoop``. All hosts share one clock."""

    def __init__(self, run: HostLoopOwner, name: str) -> None:
        super().__init__(run.sockets, name)
        # Count time from the start of the run, instead of from the creation of this loop.
        self._started_at_ms = 0.0
        self.run = run
        run.loops.append(self)

    def kill(self) -> None:
        """Kill the process without closing its coroutines, so that their ``finally`` blocks don't run."""
        if not self._closed:
            # Marking an iteration as pending prevents the base class from ever scheduling another.
            self._closed = self._iteration_pending = True
            self.sockets.reset_connections(self)


class ProgramLoop(HostLoop):
    """The event loop of a process that runs the user's code."""

    def __init__(self, run: HostLoopOwner, name: str) -> None:
        super().__init__(run, name)

        # The number of locks and leaderships that the process believes it holds.
        self.held_lock_count = 0

        # When the process started waiting for a lock or leadership; infinity if it isn't waiting.
        self.waiting_for_lock_since_ms = float("inf")
        # The longest ``asyncio.sleep`` so far, for the warnings at the end of the run.
        self.longest_sleep_ms = 0.0
        self.sigterm = SigtermDispatcher(self)
        self.failed_tasks: list[asyncio.Task[Any]] = []
        # Check the test's ``sim.always`` conditions after every callback of this loop.
        self.after_callback = lambda: run.conditions.check_always(name)

    def add_to_timeline(self, action: str) -> None:
        """Add an action of this process to the timeline, after any changes to the conditions' variables."""
        self.run.conditions.record_variable_changes(self.name)
        self.run.world.record_timeline_event(self.name, action)

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        task = super().create_task(coro, **options)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        if (error := get_unretrieved_error(task)) is not None:
            self.failed_tasks.append(task)
            # ``pytest.fail()`` raises a ``BaseException`` that isn't an ``Exception``.
            fails_test = isinstance(error, AssertionError) or not isinstance(error, Exception)

            # Report the error immediately, because the process may be killed before it awaits the task.
            if fails_test and self.name != TEST_PROCESS:
                self.run.fail_with_exception(self.name, error)

    def collect_unretrieved_errors(self) -> list[BaseException]:
        """Return the exceptions of failed tasks that were never awaited, and mark them as retrieved."""
        return [
            error for task in self.failed_tasks if get_unretrieved_error(task) and (error := task.exception())
        ]

    def get_exception_handler(self) -> Any:
        return self._exception_handler

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """Fail the run on an unexpected error from a callback or from a future that was never awaited."""
        error = context.get("exception")
        if (
            error is not None
            and not isinstance(error, asyncio.CancelledError)
            and not is_expected_crash(error)
        ):
            self.run.fail_with_exception(self.name, error)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if self._exception_handler is not None:
            super().call_exception_handler(context)
        elif not self._closed:
            self.default_exception_handler(context)

    def set_debug(self, enabled: bool) -> None:
        """Do nothing, because debug mode would only report callbacks that are slow in real time."""

    async def create_connection(  # type: ignore[override]
        self, protocol_factory: Callable[[], asyncio.Protocol], host: str = "", port: int = 0, **options: Any
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        if not self.run.is_node(host):
            advice = (
                f"{USE_FAKE_HINT}. For raftkv, use the process's client, or AsyncClient() without endpoints"
            )
            self.raise_not_simulated(f"A connection to {host}:{port}", advice)
        return await super().create_connection(protocol_factory, host, port)

    def add_signal_handler(self, sig: int, callback: Callable[..., object], *args: Any) -> None:  # type: ignore[override]
        """Set the SIGTERM handler. Other signals are ignored, because they are never delivered."""
        if sig == signal.SIGTERM:
            self.sigterm.program_handler = partial(callback, *args)

    def remove_signal_handler(self, sig: int) -> bool:
        if sig == signal.SIGTERM:
            self.sigterm.program_handler = None
        return True

    def raise_not_simulated(self, operation: str, advice: str) -> NoReturn:
        """Raise ``NotSimulated``, and fail the test even if the program catches the exception."""
        error = NotSimulated(f"{operation} can't be simulated. {advice}.")
        self.run.fail_with_exception(self.name, error)
        raise error

    def run_in_executor(self, *args: Any) -> NoReturn:  # type: ignore[override]
        self.raise_not_simulated(
            "Using a thread with asyncio.to_thread() or run_in_executor()", USE_TASKS_HINT
        )

    getaddrinfo = _make_unsupported_method("A host name lookup by getaddrinfo()")
    create_server = _make_unsupported_method("asyncio.start_server() or create_server()")
    create_unix_server = _make_unsupported_method("create_unix_server()")
    create_unix_connection = _make_unsupported_method("create_unix_connection()")
    create_datagram_endpoint = _make_unsupported_method("create_datagram_endpoint()")
    subprocess_exec = _make_unsupported_method("asyncio.create_subprocess_exec()")
    subprocess_shell = _make_unsupported_method("asyncio.create_subprocess_shell()")
    sock_connect = _make_unsupported_method("A connection by sock_connect()")
    sock_accept = sock_recv = sock_recv_into = sock_sendall = _make_unsupported_method("A real socket")
    add_reader = add_writer = _make_unsupported_method("A file descriptor in add_reader() or add_writer()")
    connect_read_pipe = connect_write_pipe = _make_unsupported_method("A real pipe")
