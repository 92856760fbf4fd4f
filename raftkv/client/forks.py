"""Clients in forked processes: ``os.fork``, multiprocessing, gunicorn --preload, Celery, uWSGI.

A fork copies a client, but not its threads, and both processes share its sockets. So the child process
disconnects its copies first, and opens new connections when it needs them. The parent process isn't affected.

A fork also copies the locks that other threads hold, and nothing ever releases those copies: if a callback is
just writing to a stream, the child hangs at its first output. So a fork waits until the clients' threads are
idle, and they stay idle until it is done.

A program in C, such as uWSGI, can fork without Python's hooks. So each use of a client or a view begins with
``notice_fork``. A copy from a memory snapshot even keeps its process id: see ``http/idempotency.py``.
"""

from __future__ import annotations

# ``logging`` must register its fork handlers before this module does. Then a fork takes the lock of
# ``logging`` only after the threads have become idle.
import logging  # noqa: F401
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Protocol
from weakref import WeakSet

from raftkv.client.native import native, native_lock

# A fork is delayed for at most this long, because a callback may block, or wait for the forking thread.
_LONGEST_DELAY_S = 1.0
_POLL_S = 0.001

SNAPSHOT_S = 1.0
"""A process that has paused for this long may have been copied from a memory snapshot in the meantime.

Measure it by the wall clock, because the monotonic clock may stand still while a process is saved.
"""


class Forked(Protocol):
    def after_fork(self) -> None:
        """Called in the child process, before any thread uses a client there."""
        ...


_KNOWN: WeakSet[Forked] = WeakSet()
_functions: list[Callable[[], object]] = []

# The state of all clients belongs to ``_process``. The process ``_noticed`` has begun to take it over.
_process = _noticed = os.getpid()
# Each process has its own lock for ``notice_fork``, because an inherited one may be held for good.
_noticing: dict[int, AbstractContextManager[object]] = {}

# No lock protects these two, because gevent may replace the lock classes at any time.
_busy_threads: set[int] = set()

# This list has one element for each fork in progress.
_forks: list[None] = []


def notify_after_fork(thing: Forked) -> None:
    """Call ``thing.after_fork()`` in each forked child process, as long as ``thing`` exists."""
    # An object of the child must not be taken for an inherited one later.
    notice_fork()
    _KNOWN.add(thing)


def call_after_fork(function: Callable[[], object]) -> None:
    """Call ``function`` in each forked child process: after all ``after_fork`` methods, and after the
    functions that were added earlier. It may start threads, but must not wait for them.
    """
    _functions.append(function)


def notice_fork() -> None:
    """Makes all clients forget their parent's state, if this process is a child that hasn't done so yet."""
    global _process, _noticed  # noqa: PLW0603 - they describe the whole process
    if (process := os.getpid()) == _process:
        return
    with _noticing.setdefault(process, native_lock()):
        if process == _noticed:
            return
        _noticed = process
        _busy_threads.clear()
        _forks.clear()
        for each in list(_KNOWN):
            each.after_fork()
        for function in _functions:
            function()
        # NB: This comes last, so that other threads wait for the lock until now.
        _process = process


def is_uwsgi_master() -> bool:
    """Whether this is the master process of uWSGI, in which a client avoids threads of its own.

    Workers of uWSGI 2.0.31 have hung at their start, without a message.
    """
    master = getattr(sys.modules.get("uwsgi"), "masterpid", None)
    return master is not None and master() == os.getpid()


def disconnect(files: Iterable[int]) -> None:
    """Replace file descriptors that are shared with the parent process by those of a dead connection. Closing
    them isn't enough: the event loop still knows their numbers, which could soon belong to other files.
    """
    dead, other = socket.socketpair()
    other.close()
    with dead:
        for file in files:
            if file >= 0:
                os.dup2(dead.fileno(), file, inheritable=False)


@contextmanager
def busy() -> Iterator[None]:
    """Marks a background thread as busy. Forks wait for the block, except during ``call_idle``."""
    thread = threading.get_native_id()
    _resume(thread)
    try:
        yield
    finally:
        _busy_threads.discard(thread)


def call_idle(wait: Callable[..., object], *arguments: object) -> None:
    """Call a function in which this thread only waits. Forks don't wait for it."""
    thread = threading.get_native_id()
    was_busy = thread in _busy_threads
    _busy_threads.discard(thread)
    try:
        wait(*arguments)
    finally:
        if was_busy:
            _resume(thread)


def _resume(thread: int) -> None:
    # NB: The thread is added before the check, so either a fork sees the thread, or the thread sees the fork.
    _busy_threads.add(thread)
    while _forks:
        _busy_threads.discard(thread)
        _pause()
        _busy_threads.add(thread)


def _pause() -> None:
    """Sleeps briefly, without switching to another greenlet."""
    native("time", "sleep")(_POLL_S)


def _before_fork() -> None:
    _forks.append(None)
    deadline = time.monotonic() + _LONGEST_DELAY_S
    while _busy_threads - {threading.get_native_id()} and time.monotonic() < deadline:
        _pause()


def _after_fork_in_parent() -> None:
    # The list is empty if another thread has imported this module during the fork.
    del _forks[-1:]


# Windows has no forks.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=notice_fork
    )
