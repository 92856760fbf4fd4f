"""The simulator's access to asyncio and CPython internals.

Other raftkv modules avoid other packages' private names, except documented ones such as ``sys._getframe``. If
a new Python release breaks the simulator, look here first.
"""

import asyncio
import ctypes
import gc
import sys
import sysconfig
import uuid
from asyncio import events, mixins, tasks
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any

get_running_loop_or_none = events._get_running_loop
"""The running event loop of this thread, or None."""

LOOP_BINDING_METHOD = mixins._LoopBoundMixin, "_get_loop"
"""The class and the method by which locks, events and queues bind themselves to one event loop."""

_swap_current_task = tasks._swap_current_task  # type: ignore[attr-defined]

_SUSPENDABLE_TYPES = frozenset({GeneratorType, CoroutineType, AsyncGeneratorType})

# The globals of ``uuid`` at the start of a run.
_INITIAL_UUID_STATE = {
    # Versions 1, 6 and 7 never go back behind their previous timestamp.
    "_last_timestamp": None,
    "_last_timestamp_v6": None,
    "_last_timestamp_v7": None,
    "_last_counter_v7": 0,
    # Versions 1 and 6 contain the machine's MAC address. This one is locally administered.
    "_node": 0x02_00_00_00_00_01,
    # The system's generator of version 1 reads the real clock.
    "_generate_time_safe": None,
}

# The bit in an object's GC header that marks the object as finalized.
_FINALIZED_BIT = 1


def switch_loop(
    loop: asyncio.AbstractEventLoop | None, task: asyncio.Task[Any] | None = None
) -> tuple[asyncio.AbstractEventLoop | None, asyncio.Task[Any] | None]:
    """Set this thread's running loop and current task. Return the previous ones, to switch back to them.

    A thread has one current task for all its loops, and no other task can run until that one is set aside.
    """
    previous_loop = get_running_loop_or_none()
    previous_task = None if previous_loop is None else _swap_current_task(previous_loop, None)
    events._set_running_loop(loop)
    if task is not None:
        _swap_current_task(loop, task)
    return previous_loop, previous_task


@contextmanager
def replace_builtin_method(cls: type, name: str, method: object) -> Iterator[None]:
    """Within the block, replace a method of a class that is written in C, and so refuses ``setattr``."""
    (namespace,) = gc.get_referents(vars(cls))
    original = namespace[name]
    namespace[name] = method
    # The interpreter caches the results of attribute lookups, without owning a reference to them.
    sys._clear_internal_caches()
    try:
        yield
    finally:
        namespace[name] = original
        sys._clear_internal_caches()


@contextmanager
def isolate_uuid_state() -> Iterator[None]:
    """Keep the UUIDs within the block independent of the machine, and of those before and after the block."""
    saved = {name: vars(uuid)[name] for name in _INITIAL_UUID_STATE}
    vars(uuid).update(_INITIAL_UUID_STATE)
    try:
        yield
    finally:
        vars(uuid).update(saved)


def suppress_pending_task_warning(task: asyncio.Task[Any]) -> None:
    """Suppress the warning that asyncio logs if ``task`` is destroyed while still pending."""
    task._log_destroy_pending = False  # type: ignore[attr-defined]


def get_unretrieved_error(task: asyncio.Task[Any]) -> BaseException | None:
    """Return the task's exception if no code has retrieved it yet, without marking it as retrieved."""
    return task._exception if task._log_traceback else None


def disable_coroutine_finalizers() -> None:
    """Prevent recently created coroutines and generators from running cleanup code when they are freed.

    This covers all that were created since the last garbage collection.
    It marks them as finalized, because Python finalizes an object only once (PEP 442). On interpreters that
    store the flag elsewhere, it does nothing, and the cleanup code of killed processes runs after the
    simulation ends.

    A killed process's ``finally`` blocks would run outside the simulation, and could delete real files. No
    public API prevents that. Keeping the coroutines would keep thousands of clusters in memory, and running
    them in forked processes would hide them from debuggers and coverage.
    """
    if _has_known_gc_layout():
        coroutines = [tracked for tracked in gc.get_objects(0) if type(tracked) in _SUSPENDABLE_TYPES]
        for coroutine in coroutines:
            _get_gc_flags_word(coroutine).value |= _FINALIZED_BIT


def _get_gc_flags_word(tracked: object) -> ctypes.c_size_t:
    """Return the last word of the GC header, which immediately precedes the object in memory."""
    return ctypes.c_size_t.from_address(id(tracked) - ctypes.sizeof(ctypes.c_size_t))


@cache
def _has_known_gc_layout() -> bool:
    """Return whether this interpreter stores the finalized flag at ``_FINALIZED_BIT``.

    The check only reads memory, so it is safe on future Python releases.
    """
    if sys.implementation.name != "cpython" or sysconfig.get_config_var("Py_GIL_DISABLED"):
        return False
    finalized: list[object] = []

    class SelfResurrecting:
        # The garbage collector only tracks objects that can refer to others, so the class needs a slot.
        __slots__ = ("tracked",)

        def __del__(self) -> None:
            finalized.append(self)

    fresh = SelfResurrecting()
    # This instance is finalized immediately, and its ``__del__`` resurrects it into ``finalized``.
    SelfResurrecting()
    flags = [_get_gc_flags_word(instance).value & _FINALIZED_BIT for instance in (fresh, *finalized)]
    return flags == [0, _FINALIZED_BIT]
