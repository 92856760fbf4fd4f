"""Fixtures: one background event loop for all tests, one server per test, and a check for hidden errors."""

from __future__ import annotations

from collections.abc import Iterator, MutableMapping
from typing import Any

import pytest

from tests.support.api.client import Connection
from tests.support.api.node import LoopThread, RestNode
from tests.support.logs import capture_logs


@pytest.fixture(scope="package", autouse=True)
def _no_lingering() -> Iterator[None]:
    """A server that waits for the rest of a refused body does so briefly."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftkv.api.http.connection._LINGER_S", 0.1)
        yield


@pytest.fixture(scope="package")
def loop_thread() -> Iterator[LoopThread]:
    thread = LoopThread()
    yield thread
    thread.close()


@pytest.fixture
def node(loop_thread: LoopThread) -> Iterator[RestNode]:
    node = RestNode(loop_thread)
    yield node
    node.close()


@pytest.fixture
def still_clock(loop_thread: LoopThread, node: RestNode) -> Iterator[None]:
    """No time passes for ``node``, so that a test can compare the time that is left for a request."""
    loop_thread.loop.stands_at_s = loop_thread.loop.time()
    yield
    loop_thread.loop.stands_at_s = None  # NB: before the node closes, which needs timers


@pytest.fixture
def client(node: RestNode) -> Iterator[Connection]:
    with Connection(node) as connection:
        yield connection


@pytest.fixture
def log_lines() -> Iterator[list[MutableMapping[str, Any]]]:
    """What the server logged since the test began."""
    with capture_logs() as lines:
        yield lines
