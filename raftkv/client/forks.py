"""Fork safety for the clients: ``os.fork``, multiprocessing, gunicorn --preload, Celery and uWSGI.

A forked child inherits a client without its threads, and shares its sockets with the parent. A fork is
handled in these steps:

1. Before the fork, ``ForkGate`` waits until the clients' threads are idle, and keeps them idle.
2. In the parent, the threads resume. Nothing else changes there.
3. In the child, ``reset_if_forked`` calls ``after_fork`` on each registered ``ForkListener``. The listeners
   discard the parent's threads and state, and pass shared sockets to ``detach_inherited_sockets``. Later
   calls open new connections.
4. ``reset_if_forked`` then runs the callbacks from ``register_fork_callback``. One of them restarts the views
   (the live local copies of keys that ``client.view`` creates).

A C program such as uWSGI can fork without running Python's fork hooks, so every use of a client or view also
starts with ``reset_if_forked``. That check can't detect a process cloned from a VM's memory snapshot, which
keeps its process id. Modules such as ``http/idempotency.py`` use ``CLONE_SUSPECTED_AFTER_S`` for that case.
"""

# ``logging`` must register its fork handlers before this module does, so that a fork acquires the ``logging``
# lock only after the threads have become idle.
import logging  # noqa: F401
import os
import socket
import sys
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from typing import Protocol
from weakref import WeakSet

from raftkv.client.fork_gate import ForkGate
from raftkv.client.native import create_native_lock

CLONE_SUSPECTED_AFTER_S = 1.0
"""A process that was inactive for this long may have been cloned from a memory snapshot in the meantime.

Measure the pause with the wall clock, because the monotonic clock may not advance while the process is saved.
"""


class ForkListener(Protocol):
    """An object whose state must be reset in a forked child."""

    def after_fork(self) -> None:
        """Discard inherited state. Called in the child, before any thread uses a client there."""
        ...


class _ForkRegistry:
    """The listeners and callbacks to run in a forked child, and whether they have run."""

    def __init__(self) -> None:
        self.listeners: WeakSet[ForkListener] = WeakSet()
        self.callbacks: list[Callable[[], object]] = []

        # The process that owns all client state. In a child, this remains the parent until the reset
        # completes.
        self.owner_pid = os.getpid()
        self._reset_started_by_pid = self.owner_pid

        # One lock per process, because a lock inherited through a fork may never be released.
        self._locks_by_pid: dict[int, AbstractContextManager[object]] = {}

    def reset_once(self, pid: int) -> None:
        """Reset all client state in the child process ``pid``. Concurrent callers wait for the reset."""
        with self._locks_by_pid.setdefault(pid, create_native_lock()):
            # Another thread may have done the reset, or this may be a reentrant call from the reset itself.
            if self._reset_started_by_pid == pid:
                return
            self._reset_started_by_pid = pid
            _gate.reset_in_child()
            for listener in list(self.listeners):
                listener.after_fork()
            for callback in self.callbacks:
                callback()
            # Set this last, so that other threads in ``reset_if_forked`` wait for the lock until the reset is
            # complete.
            self.owner_pid = pid


_registry = _ForkRegistry()
_gate = ForkGate()

# Background threads use these to mark when a fork must wait for them.
block_forks = _gate.block_forks
call_allowing_forks = _gate.call_allowing_forks


def register_fork_listener(listener: ForkListener) -> None:
    """Call ``listener.after_fork()`` in each forked child. The listener is held by a weak reference."""
    # Run any pending reset first, or it would later mistake this new object for an inherited one.
    reset_if_forked()
    _registry.listeners.add(listener)


def register_fork_callback(callback: Callable[[], object]) -> None:
    """Register ``callback`` to run in each forked child.

    Callbacks run in registration order, after all ``after_fork`` methods. They may start threads, but must
    not wait for them.
    """
    _registry.callbacks.append(callback)


def reset_if_forked() -> None:
    """Discard all inherited client state, if this process is a forked child that hasn't done so yet."""
    if (pid := os.getpid()) != _registry.owner_pid:
        _registry.reset_once(pid)


def is_uwsgi_master() -> bool:
    """Return whether this is uWSGI's master process, in which clients avoid starting threads.

    Otherwise, workers of uWSGI 2.0.31 have been seen to hang silently at startup.
    """
    get_master_pid = getattr(sys.modules.get("uwsgi"), "masterpid", None)
    return get_master_pid is not None and get_master_pid() == os.getpid()


def detach_inherited_sockets(fds: Iterable[int]) -> None:
    """Redirect file descriptors shared with the parent process to a disconnected socket.

    Closing them isn't enough, because the event loop still refers to their numbers, which could be reused for
    other files.
    """
    disconnected, peer = socket.socketpair()
    peer.close()
    with disconnected:
        for fd in fds:
            if fd >= 0:  # a closed socket's descriptor is -1
                os.dup2(disconnected.fileno(), fd, inheritable=False)


# Windows has no forks.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_gate.begin_fork, after_in_parent=_gate.end_fork, after_in_child=reset_if_forked
    )
