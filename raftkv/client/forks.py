"""Clients in forked processes: ``os.fork``, multiprocessing, gunicorn --preload, Celery, uWSGI.

A fork copies a client, but not its threads, and both processes share its sockets. This is what happens:

1. Before the fork, ``ForkGate`` waits until the clients' threads are idle, and keeps them idle.
2. In the parent, the gate opens again. Nothing else changes there.
3. In the child, ``reset_if_forked`` calls the ``after_fork`` method of each registered object. These forget the
   parent's threads and state, and ``detach_inherited_sockets`` the shared sockets. Later calls open new connections.
4. Then it calls the registered functions, one of which restarts the views.

A program in C, such as uWSGI, can fork without Python's hooks. So each use of a client or a view begins with
``reset_if_forked``, too. A copy from a memory snapshot even keeps its process id: see ``http/idempotency.py``.
"""

from __future__ import annotations

# ``logging`` must register its fork handlers before this module does. Then a fork takes the lock of
# ``logging`` only after the threads have become idle.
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

SNAPSHOT_PAUSE_S = 1.0
"""A process that has paused for this long may have been copied from a memory snapshot in the meantime.

Measure it by the wall clock, because the monotonic clock may stand still while a process is saved.
"""


class ForkListener(Protocol):
    def after_fork(self) -> None:
        """Called in the child process, before any thread uses a client there."""
        ...


class _ForkRegistry:
    """What a child process must reset, and whether it has done so."""

    def __init__(self) -> None:
        self.listeners: WeakSet[ForkListener] = WeakSet()
        self.callbacks: list[Callable[[], object]] = []

        # The state of all clients belongs to this process. In a child, it is the parent until the reset ends.
        self.owner_pid = os.getpid()
        self._reset_begun_by_pid = self.owner_pid

        # Each process has its own lock, because an inherited one may be held for good.
        self._locks_by_pid: dict[int, AbstractContextManager[object]] = {}

    def reset_once(self, pid: int) -> None:
        """Makes the child process ``pid`` the owner. Its other threads wait here until that is done."""
        with self._locks_by_pid.setdefault(pid, create_native_lock()):
            # Another thread may have been first, or the reset itself may be using a client.
            if self._reset_begun_by_pid == pid:
                return
            self._reset_begun_by_pid = pid
            _gate.reset()
            for each in list(self.listeners):
                each.after_fork()
            for function in self.callbacks:
                function()
            # NB: This comes last, so that other threads wait for the lock until now.
            self.owner_pid = pid


_state = _ForkRegistry()
_gate = ForkGate()

# With these two, the clients' threads say when a fork must wait for them.
block_forks = _gate.block_forks
call_allowing_forks = _gate.call_allowing_forks


def register_fork_listener(thing: ForkListener) -> None:
    """Call ``thing.after_fork()`` in each forked child process, as long as ``thing`` exists."""
    # An object of the child must not be taken for an inherited one later.
    reset_if_forked()
    _state.listeners.add(thing)


def call_after_fork(function: Callable[[], object]) -> None:
    """Call ``function`` in each forked child process: after all ``after_fork`` methods, and after the
    functions that were added earlier. It may start threads, but must not wait for them.
    """
    _state.callbacks.append(function)


def reset_if_forked() -> None:
    """Makes all clients forget their parent's state, if this process is a child that hasn't done so yet."""
    if (pid := os.getpid()) != _state.owner_pid:
        _state.reset_once(pid)


def is_uwsgi_master() -> bool:
    """Whether this is the master process of uWSGI, in which a client avoids threads of its own.

    Workers of uWSGI 2.0.31 have hung at their start, without a message.
    """
    master = getattr(sys.modules.get("uwsgi"), "masterpid", None)
    return master is not None and master() == os.getpid()


def detach_inherited_sockets(files: Iterable[int]) -> None:
    """Replace file descriptors that are shared with the parent process by those of a dead connection. Closing
    them isn't enough: the event loop still knows their numbers, which could soon belong to other files.
    """
    dead, other = socket.socketpair()
    other.close()
    with dead:
        for file in files:
            if file >= 0:
                os.dup2(dead.fileno(), file, inheritable=False)


# Windows has no forks.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_gate.begin_fork, after_in_parent=_gate.end_fork, after_in_child=reset_if_forked
    )
