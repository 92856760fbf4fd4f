"""Access to native OS threads and locks, even if gevent has monkey-patched the standard library."""

import importlib
import sys
from contextlib import AbstractContextManager
from typing import Any


def get_gevent_monkey_module() -> Any:
    """Return the ``gevent.monkey`` module, or None if the program hasn't imported it."""
    return sys.modules.get("gevent.monkey")


def get_unpatched(module: str, name: str) -> Any:
    """Return the original attribute of a standard library module, bypassing gevent's patches."""
    if (monkey := get_gevent_monkey_module()) is None:
        return getattr(importlib.import_module(module), name)
    return monkey.get_original(module, name)


def create_native_lock() -> AbstractContextManager[object]:
    """Create a native reentrant lock, for short critical sections that never block.

    A gevent lock is unsuitable, because a waiter in another thread keeps sleeping until the last holder
    yields, or even longer.
    """
    lock: AbstractContextManager[object] = get_unpatched("_thread", "RLock")()
    return lock
