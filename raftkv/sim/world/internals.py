"""Everything that the simulator needs of the internals of asyncio and CPython.

This is the only module of raftkv that may use private names of another package. If a new release of Python
breaks the simulator, look here first.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import sys
import sysconfig
from asyncio import events, mixins
from functools import cache
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any

running_loop = events._get_running_loop
"""The running event loop of this thread, or None."""

set_running_loop = events._set_running_loop

LOOP_LOOKUP = mixins._LoopBoundMixin, "_get_loop"
"""The class and the method by which locks, events and queues bind themselves to one event loop."""

_SUSPENDABLE_TYPES = frozenset({GeneratorType, CoroutineType, AsyncGeneratorType})

# This bit in the word before an object marks the object as finalized.
_FINALIZED_BIT = 1


def abandon_task(task: asyncio.Task[Any]) -> None:
    """Lets ``task`` be freed without a warning, although it is pending."""
    task._log_destroy_pending = False  # type: ignore[attr-defined]


def get_unretrieved_error(task: asyncio.Task[Any]) -> BaseException | None:
    """Returns the exception of ``task``, unless other code has retrieved it.

    This call doesn't retrieve it.
    """
    return task._exception if task._log_traceback else None


def discard_coroutines() -> None:
    """Let all coroutines and generators that were created since the last garbage collection be freed without
    running them again. See decision 39.

    Python finalizes an object only once (PEP 442), so this marks them as finalized. On interpreters that
    keep the mark elsewhere, the cleanup of killed processes runs after the end of the simulation.
    """
    if _has_known_gc_layout():
        for each in [each for each in gc.get_objects(0) if type(each) in _SUSPENDABLE_TYPES]:
            _get_gc_header(each).value |= _FINALIZED_BIT


def _get_gc_header(tracked: object) -> ctypes.c_size_t:
    """Returns the last word of the garbage collector's header, which precedes the object."""
    return ctypes.c_size_t.from_address(id(tracked) - ctypes.sizeof(ctypes.c_size_t))


@cache
def _has_known_gc_layout() -> bool:
    """Whether the mark is where we expect it. This only reads memory, so it is safe on future releases."""
    if sys.implementation.name != "cpython" or sysconfig.get_config_var("Py_GIL_DISABLED"):
        return False
    finalized: list[object] = []

    class Probe:
        # The garbage collector only tracks objects that can refer to others, so the class needs a slot.
        __slots__ = ("tracked",)

        def __del__(self) -> None:
            finalized.append(self)

    fresh = Probe()
    Probe()
    return [_get_gc_header(each).value & _FINALIZED_BIT for each in (fresh, *finalized)] == [
        0,
        _FINALIZED_BIT,
    ]
