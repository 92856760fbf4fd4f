"""Fixtures and hooks that run unit tests in virtual time, and forbid real sockets, processes and threads."""

import gc
import sys
import threading
from collections.abc import Callable, Generator, Iterator
from functools import cache, partial
from itertools import count

import pytest

# When urllib3 is imported, it binds a socket to detect IPv6. That must not be blamed on a test.
import urllib3  # noqa: F401

from raftkv.backup.old_voters import VoterSurvey
from raftkv.database import large_requests
from raftkv.server.snapshots import backup
from raftkv.server.snapshots.throttle import EventLoopThrottle
from raftkv.transport.tls import listener
from tests.support.virtual_time import MemoryLoop

# Simulated time that a long computation spends between two clock reads.
_STEP_S = 0.0001

# Python audit events (PEP 578), with descriptions for the failure message.
_FORBIDDEN_AUDIT_EVENTS = {
    "socket.bind": "listen on a socket",
    "socket.connect": "open a network connection",
    "socket.sendto": "send a datagram",
    "subprocess.Popen": "start a process",
    "os.fork": "start a process",
    "os.forkpty": "start a process",
    "os.posix_spawn": "start a process",
    "os.system": "start a process",
    "_thread.start_joinable_thread": "start a thread",
    "_thread.start_new_thread": "start a thread",
}

# Only the thread that runs a unit test has the attribute ``violations``.
_guarded = threading.local()


def _guard(event: str, arguments: object) -> None:
    if event in _FORBIDDEN_AUDIT_EVENTS and hasattr(_guarded, "violations"):
        _guarded.violations.append(
            f"A unit test must not {_FORBIDDEN_AUDIT_EVENTS[event]}. Use the fixture loop, or move it to "
            "tests/system."
        )
        pytest.fail(_guarded.violations[-1])


sys.addaudithook(_guard)


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_setup() -> Generator[None]:
    """Guard the test and its fixtures. The test fails even if its code catches the error."""
    _guarded.violations = []
    try:
        yield
        if _guarded.violations:
            pytest.fail(_guarded.violations[0], pytrace=False)
    finally:
        del _guarded.violations


pytest_runtest_call = pytest_runtest_teardown = pytest_runtest_setup


@pytest.fixture(autouse=True)
def _deterministic_cpu_time() -> Iterator[None]:
    """Make long computations yield after the same steps on every machine, regardless of load.

    They normally measure their work with the real clock, and their yield points determine the task order.
    """
    clock = count(0.0, _STEP_S).__next__
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(large_requests, "perf_counter", clock)
        patch.setattr(listener, "perf_counter", clock)
        patch.setattr(backup, "EventLoopThrottle", partial(EventLoopThrottle, clock=clock))
        yield


@pytest.fixture(scope="module", autouse=True)
def _freeze_surviving_objects() -> None:
    """Exempt what earlier modules left alive from garbage collection, which would take a second each time."""
    gc.collect()
    gc.freeze()


@cache
def _get_test_loop() -> MemoryLoop:
    return MemoryLoop()


def pytest_asyncio_loop_factories() -> dict[str, Callable[[], MemoryLoop]]:
    return {"memory": _get_test_loop}


@pytest.fixture(autouse=True)
def _finish_loop() -> Iterator[None]:
    yield
    if _get_test_loop.cache_info().currsize:
        loop = _get_test_loop()
        _get_test_loop.cache_clear()
        loop.finish()


@pytest.fixture
def loop() -> MemoryLoop:
    """The test's event loop. An async test runs on it, and a synchronous test drives it."""
    return _get_test_loop()


@pytest.fixture(scope="module")
def module_loop() -> Iterator[MemoryLoop]:
    """An event loop for module-scoped fixtures of synchronous tests."""
    loop = MemoryLoop()
    yield loop
    loop.finish()


@pytest.fixture
def old_voters_are_down(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let ``raftkv recover`` run without a network."""
    monkeypatch.setattr("raftkv.backup.recovery.survey_voters", lambda *_: VoterSurvey({}, {}, False))
