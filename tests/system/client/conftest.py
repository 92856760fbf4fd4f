"""Fixtures for clients on real sockets, with timeouts so long that load can only slow a test down."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from raftkv import Client
from raftkv.client.http.transports import aiohttp_transport, loop_transport, urllib3_transport
from raftkv.client.http.websocket import blocking_websockets, dispatcher, loop_websockets
from raftkv.client.runtime import threads
from tests.support.api.node import RestNode
from tests.support.client.node import REALISTIC_LIMITS
from tests.support.client.transports import FetchFunction, fetch_async, fetch_blocking
from tests.support.loop_thread import LoopThread
from tools.harness.waiting import DEADLINE_S


@pytest.fixture(autouse=True)
def _long_client_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads, "_CLEANUP_TIMEOUT_S", DEADLINE_S)
    for module in (
        aiohttp_transport,
        loop_transport,
        urllib3_transport,
        dispatcher,
        blocking_websockets,
        loop_websockets,
    ):
        monkeypatch.setattr(module, "MAX_IDLE_S", DEADLINE_S)
    monkeypatch.setattr(loop_websockets, "STALL_TIMEOUT_S", DEADLINE_S)


@pytest.fixture(params=[fetch_async, fetch_blocking])
def exchange(request: pytest.FixtureRequest) -> FetchFunction:
    return request.param


@pytest.fixture
def node() -> Iterator[RestNode]:
    """The real REST server in a thread. Its leases never expire."""
    with closing(LoopThread()) as thread, closing(RestNode(thread, REALISTIC_LIMITS)) as node:
        yield node


@pytest.fixture
def client(node: RestNode) -> Iterator[Client]:
    with Client(node.url, timeout=DEADLINE_S, learn=False) as client:
        yield client


@pytest.fixture
def raftkv_client(raftkv_endpoints: str) -> Iterator[Client]:
    """Replaces the plugin's client, which has the default timeout."""
    with Client(raftkv_endpoints, timeout=DEADLINE_S) as client:
        yield client
