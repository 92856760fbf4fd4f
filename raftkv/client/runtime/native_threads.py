"""Starts and stops the threads of ``ThreadRuntime``, which are native OS threads even under gevent.

Without gevent, they are ordinary daemon threads. With gevent, each thread needs its own gevent event loop,
and belongs to a ``NativeThreadPool``.
"""

import atexit
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Protocol
from weakref import WeakSet

from raftkv.client.forks import register_fork_callback
from raftkv.client.native import get_gevent_monkey_module, get_unpatched

# How long an exiting thread waits for its sockets to close, and an exiting program waits for such threads.
_EXIT_TIMEOUT_S = 1.0

# Polling is needed because no lock can signal that a thread has closed its gevent event loop.
_POLL_INTERVAL_S = 0.001


class StoppableRuntime(Protocol):
    """The ``ThreadRuntime`` methods that the exit handler uses."""

    def interrupt_tasks(self) -> None: ...

    def join(self) -> None: ...


class _PoolThread:
    """A handle for a thread that calls the functions in its ``work_queue``. None tells it to exit."""

    def __init__(self) -> None:
        self.work_queue = get_unpatched("queue", "SimpleQueue")()


_runtimes: WeakSet[StoppableRuntime] = WeakSet()

# Pool threads that were told to exit. Python must not shut down until they have destroyed their event loops.
_exiting_threads: set[object] = set()
register_fork_callback(_exiting_threads.clear)


def start_thread(run: Callable[[], object]) -> None:
    """Call ``run`` in a native daemon thread.

    gevent turns threads into greenlets, which don't run during CPU-bound work, so the unpatched thread
    functions are used under gevent.

    That applies as soon as gevent is imported, even before it patches anything: gunicorn --preload patches a
    forked worker while the client is restarting its background threads there, which breaks a starting or
    running ``threading.Thread``.
    """
    if get_gevent_monkey_module() is None:
        threading.Thread(target=run, name="raftkv-client", daemon=True).start()
    else:
        _preload_gevent_modules()
        start_native_thread = get_unpatched("_thread", "start_new_thread")
        start_native_thread(_run_with_gevent_loop, (run,))


def _preload_gevent_modules() -> None:
    """Trigger the lazy imports that gevent would perform when creating its first event loop.

    A thread must not wait for another thread's import while it creates its event loop: once gevent has
    patched the locks, that wait needs an event loop itself.
    """
    config = sys.modules["gevent"].config
    # Reading these settings imports the modules that they name.
    _ = config.loop, config.format_context


def _ensure_gevent_loop() -> None:
    """Create this thread's event loop if it has none, which gevent's patched ``sleep`` does implicitly.

    Without one, the main thread's loop would acquire locks, such as those of ``logging``, on this thread's
    behalf. A forked child would then acquire them too, and never release them.
    """
    time.sleep(0)


def _run_with_gevent_loop(thread_main: Callable[[], object]) -> None:
    """Call ``thread_main`` with a gevent event loop for this thread, and destroy the loop afterwards.

    If ``thread_main`` returns a ``_PoolThread``, that thread then counts as having exited.
    """
    _ensure_gevent_loop()
    pool_thread = None
    try:
        pool_thread = thread_main()
    finally:
        try:
            # gevent doesn't close an event loop's file descriptors automatically.
            if get_gevent_monkey_module().is_anything_patched():
                sys.modules["gevent"].get_hub().destroy(destroy_loop=True)
        finally:
            _exiting_threads.discard(pool_thread)


class NativeThreadPool:
    """A runtime's thread pool under gevent. Threads are reused, and exit only when the runtime is closed.

    Threads must stay alive because a gevent TLS socket can't even be closed without the event loop of the
    thread that created it.
    """

    def __init__(self) -> None:
        self._idle_threads: list[_PoolThread] = []
        self._all_threads: set[_PoolThread] = set()
        # None until ``shutdown`` is called.
        self._are_sockets_closed: Callable[[], bool] | None = None

    def submit(self, function: Callable[[], object]) -> None:
        """Call ``function`` in an idle thread, or in a new thread if none is idle."""
        try:
            thread = self._idle_threads.pop()
        except IndexError:
            thread = _PoolThread()
            start_thread(partial(self._run_worker, thread))
            self._all_threads.add(thread)
        thread.work_queue.put(function)

    def shutdown(self, are_sockets_closed: Callable[[], bool]) -> None:
        """Make each thread exit once it is idle, after waiting briefly for ``are_sockets_closed``."""
        self._are_sockets_closed = are_sockets_closed
        self._stop_idle_threads()

    @property
    def is_terminated(self) -> bool:
        """Whether all of this pool's threads have exited, and no thread of any pool is still exiting."""
        return not self._all_threads and not _exiting_threads

    def _stop_idle_threads(self) -> None:
        # Pop until the list is empty. Checking its length first would race with other threads.
        with suppress(IndexError):
            while True:
                thread = self._idle_threads.pop()
                _exiting_threads.add(thread)
                self._all_threads.discard(thread)
                thread.work_queue.put(None)

    def _run_worker(self, thread: _PoolThread) -> _PoolThread:
        """Run queued functions until told to exit. Return ``thread``, for ``_run_with_gevent_loop``."""
        while (function := thread.work_queue.get()) is not None:
            # gevent may have patched the program since the thread started.
            _ensure_gevent_loop()
            function()
            # The function refers to its client, which an idle thread must not keep alive.
            del function
            self._idle_threads.append(thread)
            is_shutting_down = self._are_sockets_closed is not None
            if is_shutting_down:
                self._stop_idle_threads()
        # Closing the client's sockets needs this thread's event loop.
        assert self._are_sockets_closed is not None
        poll_until(self._are_sockets_closed, time.monotonic() + _EXIT_TIMEOUT_S)
        return thread


def poll_until(condition: Callable[[], bool], deadline: float) -> None:
    """Block until ``condition`` holds, or until ``time.monotonic()`` reaches ``deadline``."""
    while not condition() and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL_S)


def register_runtime_for_exit_cleanup(runtime: StoppableRuntime) -> None:
    """Have the tasks of ``runtime`` stopped at exit under gevent. Only a weak reference is kept."""
    _runtimes.add(runtime)


@atexit.register
def _stop_gevent_tasks_at_exit() -> None:
    """Stop the background tasks at exit, if gevent has patched ``threading``.

    A thread that waits in gevent while Python shuts down can crash the process (greenlet 3.5.6). The clients
    stay open, for other exit handlers.
    """
    monkey = get_gevent_monkey_module()
    runtimes = list(_runtimes) if monkey is not None and monkey.is_module_patched("threading") else []
    for runtime in runtimes:
        runtime.interrupt_tasks()
    for runtime in runtimes:
        runtime.join()
    poll_until(lambda: not _exiting_threads, time.monotonic() + _EXIT_TIMEOUT_S)
