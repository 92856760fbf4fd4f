"""Starts and ends the threads of ``ThreadRuntime``, which are the operating system's even under gevent."""

from __future__ import annotations

import atexit
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Protocol
from weakref import WeakSet

from raftkv.client.forks import call_after_fork
from raftkv.client.native import get_gevent_monkey, get_unpatched

# An ending thread waits this long for its sockets to be closed, and an ending program for such threads.
_EXIT_TIMEOUT_S = 1.0

# No lock can tell that a thread has closed its event loop of gevent, so that is checked this often.
_POLL_INTERVAL_S = 0.001


class TaskOwner(Protocol):
    def interrupt_tasks(self) -> None: ...

    def join(self) -> None: ...


_runtimes: WeakSet[TaskOwner] = WeakSet()

# Under gevent, these threads are closing their event loops. Python must not shut down meanwhile.
_exiting_threads: set[object] = set()
call_after_fork(_exiting_threads.clear)


def start_thread(run: Callable[[], object]) -> None:
    """Call ``run`` in a thread of the operating system, which doesn't keep the program from ending.

    gevent turns threads into greenlets, which stand still while the program computes. So its original
    functions are used.

    It is enough that gevent is imported: gunicorn --preload patches a worker while its views are starting,
    and a ``threading.ThreadExecutor`` that is starting or running then fails.
    """
    if get_gevent_monkey() is None:
        threading.Thread(target=run, name="raftkv-client", daemon=True).start()
    else:
        _load_gevent_settings()
        get_unpatched("_thread", "start_new_thread")(_run_with_event_loop, (run,))


def _load_gevent_settings() -> None:
    """Makes gevent import now what it would import for its first event loop.

    A thread must not wait for another thread's import while it creates its event loop: once gevent has
    patched the locks, that wait needs an event loop itself.
    """
    config = sys.modules["gevent"].config
    _ = config.loop, config.format_context


def _run_with_event_loop(run: Callable[[], object]) -> None:
    # With gevent, this gives the thread an event loop. Without one, it would let the main thread's loop take
    # locks for it, such as those of ``logging``. A forked child would then take them, too, for good.
    time.sleep(0)
    name = None
    try:
        name = run()
    finally:
        try:
            # gevent doesn't close the files of an event loop by itself.
            if get_gevent_monkey().is_anything_patched():
                sys.modules["gevent"].get_hub().destroy_group(destroy_loop=True)
        finally:
            _exiting_threads.discard(name)


class NativeThreadPool:
    """The threads of one runtime under gevent. They are reused, and only end when the runtime is closed.

    A TLS socket of gevent can't even be closed without the event loop of the thread that has made it.
    """

    def __init__(self) -> None:
        # Each idle thread is represented by the queue on which it waits for work.
        self._idle_queues: list[Any] = []
        self._all_queues: set[Any] = set()
        self._are_sockets_closed: Callable[[], bool] | None = None

    def submit(self, run: Callable[[], object]) -> None:
        try:
            queue = self._idle_queues.pop()
        except IndexError:
            queue = get_unpatched("queue", "SimpleQueue")()
            start_thread(partial(self._run_worker, queue))
            self._all_queues.add(queue)
        queue.put(run)

    def shutdown(self, are_sockets_closed: Callable[[], bool]) -> None:
        self._are_sockets_closed = are_sockets_closed
        self._stop_idle_threads()

    @property
    def is_terminated(self) -> bool:
        return not self._all_queues and not _exiting_threads

    def _stop_idle_threads(self) -> None:
        with suppress(IndexError):
            while True:
                queue = self._idle_queues.pop()
                _exiting_threads.add(queue)
                self._all_queues.discard(queue)
                queue.put(None)

    def _run_worker(self, queue: Any) -> object:
        """Does the work from ``queue``, and returns the thread's name in ``_exiting_threads``."""
        while (run := queue.get()) is not None:
            # gevent may have patched the program since the thread began.
            time.sleep(0)
            run()
            # The function refers to its client, which an idle thread must not keep alive.
            del run
            self._idle_queues.append(queue)
            if self._are_sockets_closed is not None:
                self._stop_idle_threads()
        assert self._are_sockets_closed is not None
        poll_until(self._are_sockets_closed, time.monotonic() + _EXIT_TIMEOUT_S)
        return queue


def poll_until(condition: Callable[[], bool], deadline: float) -> None:
    while not condition() and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL_S)


def register_exit_cleanup(runtime: TaskOwner) -> None:
    """Ends the tasks of ``runtime`` when the program exits under gevent, if it still exists then."""
    _runtimes.add(runtime)


@atexit.register
def _stop_gevent_tasks_at_exit() -> None:
    """Ends the background tasks at exit, if gevent has patched threads.

    A thread that waits in gevent while Python shuts down can crash the process (greenlet 3.5.6). The clients
    stay open, for other exit handlers.
    """
    monkey = get_gevent_monkey()
    runtimes = list(_runtimes) if monkey is not None and monkey.is_module_patched("threading") else []
    for runtime in runtimes:
        runtime.interrupt_tasks()
    for runtime in runtimes:
        runtime.join()
    poll_until(lambda: not _exiting_threads, time.monotonic() + _EXIT_TIMEOUT_S)
