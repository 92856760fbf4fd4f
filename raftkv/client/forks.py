"""Clients in forked processes: ``os.fork``, multiprocessing, gunicorn --preload, Celery.

A fork copies a client, but not its threads, and both processes share its sockets. So the child process
disconnects its copies first, and opens new connections when it needs them. The parent process isn't affected.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterable
from typing import Protocol
from weakref import WeakSet


class Forked(Protocol):
    def after_fork(self) -> None:
        """Called in the child process, while no other thread runs."""
        ...


_KNOWN: WeakSet[Forked] = WeakSet()


def notify_after_fork(thing: Forked) -> None:
    """Call ``thing.after_fork()`` in each forked child process, as long as ``thing`` exists."""
    _KNOWN.add(thing)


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


def _after_fork() -> None:
    for each in list(_KNOWN):
        each.after_fork()


if hasattr(os, "register_at_fork"):  # not on Windows, where nothing forks
    os.register_at_fork(after_in_child=_after_fork)
