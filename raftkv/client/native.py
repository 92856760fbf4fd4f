"""Threads and locks of the operating system, also in a program in which gevent has replaced them."""

from __future__ import annotations

import importlib
import sys
from contextlib import AbstractContextManager
from typing import Any


def get_gevent_monkey() -> Any:
    """Returns the module ``gevent.monkey`` if the program has imported it, and otherwise None."""
    return sys.modules.get("gevent.monkey")


def get_unpatched(module: str, name: str) -> Any:
    """Returns an attribute of a module of the standard library, as it was before gevent patched it."""
    if (monkey := get_gevent_monkey()) is None:
        return getattr(importlib.import_module(module), name)
    return monkey.get_original(module, name)


def create_native_lock() -> AbstractContextManager[object]:
    """Returns a reentrant lock of the operating system, for short blocks that never wait.

    With a lock of gevent, a waiter in another thread sleeps on until the last holder yields, or even longer.
    """
    lock: AbstractContextManager[object] = get_unpatched("_thread", "RLock")()
    return lock
