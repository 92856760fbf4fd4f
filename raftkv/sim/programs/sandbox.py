"""Monkeypatches the standard library to keep simulated code deterministic.

There are two mechanisms:

- ``sandbox`` replaces functions such as ``time.time`` and ``os.urandom`` with fakes that take their results
  from the simulation (see ``_FAKES_BY_REAL_FUNCTION``). After ``from time import time``, a module has its own
  reference to the real function, so every loaded module is searched for such references.
  A name that is imported later, as by ``lazy from time import time``, gets the fake from its patched module.
- An audit hook raises ``NotSimulated`` on real I/O and new threads. A fake does the same for ``time.sleep``.

Both act only while a simulated event loop is running, so other threads are unaffected. A ``HostLoop`` is any
simulated loop, and a ``ProgramLoop`` is one that runs the user's code rather than a raftkv node.

The sandbox is a testing aid, not a security boundary.
"""

import asyncio
import builtins
import datetime
import gc
import importlib
import os
import random
import socket
import sys
import sysconfig
import time
import traceback
import zoneinfo
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial, partialmethod, update_wrapper
from pathlib import Path
from types import BuiltinMethodType, FunctionType, ModuleType
from typing import Any

import raftkv
from raftkv.client import forks
from raftkv.sim.programs.host import USE_FAKE_HINT, USE_TASKS_HINT, HostLoop, ProgramLoop
from raftkv.sim.programs.run import get_program_run
from raftkv.sim.world.internals import (
    LOOP_BINDING_METHOD,
    get_running_loop_or_none,
    replace_builtin_method,
    switch_loop,
)

_PACKAGE_PATH = f"{Path(raftkv.__file__).parent}{os.sep}"
_STDLIB_PATH_PREFIXES = (sysconfig.get_path("stdlib") + os.sep, "<frozen")
_FIRST_SIMULATED_PID = 100

# Forbidden audit events (PEP 578), each with the index of the argument to show in the error message.
_FORBIDDEN_AUDIT_EVENTS = {
    "open": 0,
    "os.remove": 0,
    "os.rename": 0,
    "os.mkdir": 0,
    "os.rmdir": 0,
    "os.listdir": 0,
    "os.scandir": 0,
    "subprocess.Popen": 0,
    "os.system": 0,
    "os.exec": 0,
    "os.posix_spawn": 0,
    "os.fork": 0,
    "sqlite3.connect": 0,
    "socket.getaddrinfo": 0,
    "socket.gethostbyname": 0,
    "builtins.input": 0,
    "socket.connect": 1,
    "socket.bind": 1,
    "socket.sendto": 1,
}
_THREAD_AUDIT_EVENTS = frozenset({"_thread.start_joinable_thread", "_thread.start_new_thread"})
# I/O by these packages is allowed: they read source code or write diagnostics, which doesn't affect the
# simulated program.
_TOOLING_PACKAGES = frozenset(
    {
        "importlib",
        "linecache",
        "traceback",
        "zoneinfo",
        "logging",
        "coverage",
        "bdb",
        "pdb",
        "debugpy",
        "_pytest",
        "ipykernel",
    }
)


@cache
def is_user_file(path: str) -> bool:
    """Return whether a file is user code: outside raftkv, the standard library and installed packages."""
    library_prefixes = (_PACKAGE_PATH, *_STDLIB_PATH_PREFIXES)
    # Installed packages are in "site-packages" or "dist-packages".
    return not path.startswith(library_prefixes) and "-packages" + os.sep not in path


@contextmanager
def sandbox() -> Iterator[None]:
    """Patch the real functions in all loaded modules, including names bound by ``from time import ...``."""
    _install_audit_hook()
    with ExitStack() as stack:
        stack.callback(random.setstate, random.getstate())
        for (cls, name), method in _CLASS_METHOD_REPLACEMENTS.items():
            stack.enter_context(replace_builtin_method(cls, name, method))
        asyncio_primitive_base, get_loop_name = LOOP_BINDING_METHOD
        _patch_method(stack, asyncio_primitive_base, get_loop_name, _get_loop_without_binding_check)
        modules = [module for module in list(sys.modules.values()) if type(module) is ModuleType]
        for module in modules:
            needs_real_functions = vars(module) is globals()  # True only for this module.
            if _is_user_module(module):
                _patch_user_namespace(stack, module, module.__name__)
            elif not needs_real_functions:
                _patch_library_module(stack, module)
        yield


def patch(stack: ExitStack, owner: object, name: str, value: object) -> None:
    """Replace an attribute until ``stack`` is closed."""
    stack.callback(setattr, owner, name, getattr(owner, name))
    setattr(owner, name, value)


def _patch_method(stack: ExitStack, cls: type, name: str, wrapper: Callable[..., object]) -> None:
    """Replace a method with ``wrapper(instance, real_method)`` until ``stack`` is closed."""
    patch(stack, cls, name, partialmethod(wrapper, getattr(cls, name)))


def _patch_library_module(stack: ExitStack, module: ModuleType) -> None:
    """Patch the real functions among the globals of a module that isn't user code."""
    real_functions = [
        (name, value) for name, value in list(vars(module).items()) if id(value) in _REPLACEMENTS
    ]
    for name, function in real_functions:
        is_only_for_metrics = name == "perf_counter" and module.__name__.startswith("raftkv.")
        if not is_only_for_metrics:
            patch(stack, module, name, _REPLACEMENTS[id(function)])


def _patch_user_namespace(stack: ExitStack, owner: object, module_name: str) -> None:
    """Patch the real functions in a user's module or class, including default arguments and closures."""
    for name, value in list(vars(owner).items()):
        # Unlike ``isinstance``, this runs no code of a lazy proxy object.
        is_class = issubclass(type(value), type)
        if (replacement := _get_replacement_or_original(value)) is not value:
            patch(stack, owner, name, replacement)
        elif is_class and type(owner) is ModuleType and value.__module__ == module_name:
            _patch_user_namespace(stack, value, module_name)
        elif type(value) is FunctionType and value.__module__ == module_name:
            _patch_defaults_and_closure(stack, value)


def _patch_defaults_and_closure(stack: ExitStack, function: FunctionType) -> None:
    """Patch the real functions that ``function`` has captured, as in ``def poll(clock=time.time)``."""
    if function.__defaults__:
        patch(
            stack, function, "__defaults__", tuple(map(_get_replacement_or_original, function.__defaults__))
        )
    if keyword_defaults := function.__kwdefaults__:
        replacements = {
            name: _get_replacement_or_original(default) for name, default in keyword_defaults.items()
        }
        patch(stack, function, "__kwdefaults__", replacements)
    # For example, the ``__init__`` of a dataclass has each ``default_factory`` in its closure.
    for cell in function.__closure__ or ():
        # An empty cell raises ValueError.
        with suppress(ValueError):
            if (replacement := _get_replacement_or_original(cell.cell_contents)) is not cell.cell_contents:
                patch(stack, cell, "cell_contents", replacement)


def _get_replacement_or_original(value: object) -> object:
    """Return the simulated replacement for ``value`` in user code, or ``value`` itself if there is none."""
    # A bound class method, such as ``datetime.now``, is a new object on each access, so its id is useless.
    if type(value) is BuiltinMethodType and any(
        value.__self__ is cls and value.__name__ == name for cls, name in _FAKES_BY_CLASS_METHOD
    ):
        return getattr(value.__self__, value.__name__)
    return _REPLACEMENTS.get(id(value), value)


def _is_user_module(module: ModuleType) -> bool:
    namespace = vars(module)
    if path := namespace.get("__file__"):
        return is_user_file(path)
    # The only user code without a file is a notebook.
    return namespace.get("__name__") == "__main__"


class _SandboxedFunction:
    """A wrapper that calls ``fake(loop, ...)`` in a simulated event loop, and ``real(...)`` elsewhere."""

    def __init__(self, real: Callable[..., Any], fake: Callable[..., Any]) -> None:
        update_wrapper(self, real)
        self._real = real
        self._fake = fake

    def __call__(self, *args: Any, **options: Any) -> Any:
        loop = get_running_loop_or_none()
        if isinstance(loop, HostLoop):
            return self._fake(loop, *args, **options)
        return self._real(*args, **options)


_real_asyncio_sleep = asyncio.sleep
_real_getpid = os.getpid
_real_strftime = time.strftime
_real_time_sleep = time.sleep


def _get_caller_filename() -> str:
    """Return the filename of the code that called a patched function."""
    # Skip the frames of this function, the fake and ``_SandboxedFunction.__call__``.
    return sys._getframe(3).f_code.co_filename


def _fake_asyncio_sleep(loop: HostLoop, delay: float, result: Any = None) -> Any:
    if isinstance(loop, ProgramLoop) and not _get_caller_filename().startswith(_PACKAGE_PATH):
        get_program_run(loop).on_sleep(loop, delay * 1000)
    return _real_asyncio_sleep(delay, result)


def _guard_time_sleep(loop: ProgramLoop, seconds: float) -> None:
    if not _is_called_by_tooling():
        loop.raise_not_simulated("time.sleep()", "Use await asyncio.sleep()")
    _real_time_sleep(seconds)


def _guard_thread_start(function: object) -> None:
    """Reject a thread in simulated code. For a ``threading.Thread``, ``function`` is one of its methods."""
    loop = get_running_loop_or_none()
    if isinstance(loop, ProgramLoop) and not _is_called_by_tooling():
        thread = getattr(function, "__self__", None)
        if getattr(thread, "name", "") == "raftkv-client":
            loop.raise_not_simulated(
                "The thread of raftkv.Client", "Use the process's client, which is an AsyncClient"
            )
        loop.raise_not_simulated("threading.Thread.start()", USE_TASKS_HINT)


def _get_loop_without_binding_check(primitive: object, real_get_loop: Callable[[object], object]) -> object:
    """Bypass asyncio's check that an ``Event`` or ``Queue`` is used by only one event loop.

    This lets the test and its simulated processes share such objects.
    """
    loop = get_running_loop_or_none()
    return loop if isinstance(loop, HostLoop) else real_get_loop(primitive)


def _fake_getpid(loop: HostLoop) -> int:
    """Return a simulated process id to user code and raftkv.

    Other libraries and the client's ``forks`` module get the real id, because they would mistake a changed id
    for a fork.
    """
    caller_file = _get_caller_filename()
    use_simulated_pid = caller_file != forks.__file__ and (
        is_user_file(caller_file) or caller_file.startswith(_PACKAGE_PATH)
    )
    return (
        _FIRST_SIMULATED_PID + get_program_run(loop).loops.index(loop)
        if use_simulated_pid
        else _real_getpid()
    )


def _read_monotonic_s(loop: HostLoop) -> float:
    return get_program_run(loop).read_clock_s(loop)


def _read_unix_time_s(loop: HostLoop) -> float:
    return get_program_run(loop).start_unix_time_s + _read_monotonic_s(loop)


def _fake_clock_gettime(loop: HostLoop, clock: int) -> float:
    return _read_unix_time_s(loop) if clock == time.CLOCK_REALTIME else _read_monotonic_s(loop)


def _fake_strftime(loop: HostLoop, time_format: str, time_tuple: time.struct_time | None = None) -> str:
    # ``time.localtime`` is patched too, so it returns the simulated time.
    return _real_strftime(time_format, time_tuple or time.localtime())


def _default_to_simulated_time(real: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function like ``time.gmtime`` so that its argument defaults to the simulated time."""
    return lambda loop, seconds=None: real(_read_unix_time_s(loop) if seconds is None else seconds)


def _fake_now(loop: HostLoop, cls: type[datetime.datetime], tz: datetime.tzinfo | None = None) -> object:
    return cls.fromtimestamp(_read_unix_time_s(loop), tz)


def _fake_utcnow(loop: HostLoop, cls: type[datetime.datetime]) -> object:
    return cls.fromtimestamp(_read_unix_time_s(loop), datetime.UTC).replace(tzinfo=None)


def _import_outside_simulation(real: Callable[..., Any], loop: HostLoop, /, *args: Any, **kwargs: Any) -> Any:
    """Import a module as if that had happened before the run. Lazy imports also get here, on first use.

    Only one run executes the module's code. If that used the run's random numbers, a replay would differ.
    """
    random_state = random.getstate()
    previous = switch_loop(None)
    try:
        return real(*args, **kwargs)
    finally:
        switch_loop(*previous)
        random.setstate(random_state)


# Each fake takes the simulated event loop as an extra first argument.
_FAKES_BY_REAL_FUNCTION: dict[Any, Callable[..., Any]] = {
    time.monotonic: _read_monotonic_s,
    time.perf_counter: _read_monotonic_s,
    time.monotonic_ns: lambda loop: round(_read_monotonic_s(loop) * 1e9),
    time.perf_counter_ns: lambda loop: round(_read_monotonic_s(loop) * 1e9),
    time.time: _read_unix_time_s,
    time.time_ns: lambda loop: round(_read_unix_time_s(loop) * 1e9),
    time.gmtime: _default_to_simulated_time(time.gmtime),
    time.localtime: _default_to_simulated_time(time.localtime),
    time.strftime: _fake_strftime,
    time.sleep: _guard_time_sleep,
    asyncio.sleep: _fake_asyncio_sleep,
    os.urandom: lambda loop, size: get_program_run(loop).entropy.randbytes(size),
    os.getpid: _fake_getpid,
    socket.gethostname: lambda loop: loop.name,
    # A killed process must not run its ``finally`` blocks. ``internals.disable_coroutine_finalizers`` ensures
    # that, but only for coroutines created since the last collection, so collecting is disabled.
    gc.collect: lambda loop, generation=2: 0,
    builtins.__import__: partial(_import_outside_simulation, builtins.__import__),
    importlib.import_module: partial(_import_outside_simulation, importlib.import_module),
}
# Not available on Windows.
if hasattr(time, "clock_gettime"):
    _FAKES_BY_REAL_FUNCTION[time.clock_gettime] = _fake_clock_gettime
    _FAKES_BY_REAL_FUNCTION[time.clock_gettime_ns] = lambda loop, clock: round(
        _fake_clock_gettime(loop, clock) * 1e9
    )
# These methods read the clock in C. Replacing their classes instead would miss names that are imported during
# a run, and would confuse libraries that recognize a class in an annotation.
_FAKES_BY_CLASS_METHOD: dict[tuple[type, str], Callable[..., Any]] = {
    (datetime.datetime, "now"): _fake_now,
    (datetime.datetime, "utcnow"): _fake_utcnow,
    (datetime.date, "today"): lambda loop, cls: cls.fromtimestamp(_read_unix_time_s(loop)),
}
_CLASS_METHOD_REPLACEMENTS: dict[tuple[type, str], object] = {
    (cls, name): classmethod(_SandboxedFunction(vars(cls)[name], fake))
    for (cls, name), fake in _FAKES_BY_CLASS_METHOD.items()
}
# Keyed by the ``id`` of the real function.
_REPLACEMENTS: dict[int, object] = {
    id(real): _SandboxedFunction(real, fake) for real, fake in _FAKES_BY_REAL_FUNCTION.items()
}


@cache
def _install_audit_hook() -> None:
    # Audit hooks can't be removed, so ``@cache`` ensures that this one is added only once.
    sys.addaudithook(_on_audit_event)


def _on_audit_event(event: str, arguments: tuple[Any, ...]) -> None:
    """Raise ``NotSimulated`` if the user's code performs real I/O. In-memory SQLite databases are allowed."""
    if event in _THREAD_AUDIT_EVENTS:
        _guard_thread_start(arguments[0])
    if event not in _FORBIDDEN_AUDIT_EVENTS:
        return
    loop = get_running_loop_or_none()
    is_in_memory_database = arguments[:1] == (":memory:",)
    if not isinstance(loop, ProgramLoop) or is_in_memory_database or _is_called_by_tooling():
        return
    if event == "open" and _is_reading_time_zone_file(*arguments[:2]):
        return
    argument_text = repr(arguments[_FORBIDDEN_AUDIT_EVENTS[event]]) if arguments else ""
    loop.raise_not_simulated(f"Real I/O by {event}({argument_text})", USE_FAKE_HINT)


def _is_reading_time_zone_file(path: object, mode: object) -> bool:
    """Return whether an ``open`` call reads a time zone file, which is constant data and thus allowed.

    ``_is_called_by_tooling`` can't detect this case, because ``ZoneInfo`` opens the file in C, without a
    Python frame.
    """
    if mode != "r" or not isinstance(path, str):
        return False
    return any(Path(os.path.normpath(path)).is_relative_to(directory) for directory in zoneinfo.TZPATH)


def _is_called_by_tooling() -> bool:
    """Return whether the current loop callback has a frame from ``_TOOLING_PACKAGES`` on its stack."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = str(frame.f_globals.get("__name__"))
        # The remaining frames belong to the event loop and its callers, such as pytest.
        if module == "raftkv.sim.world.loop":
            break
        if module.partition(".")[0] in _TOOLING_PACKAGES:
            return True
    return False
