"""No request keeps a node's loop for long, whatever the store holds.

Counted in function calls, so that it doesn't depend on the machine: each row that is walked over is one at
least. ``scripts/costly-requests`` measures the same requests in ms, with a million keys.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from tests.api.client import Connection
from tests.api.node import LoopThread, RestNode
from tests.costs.requests import LIMITS, Sizes, each, fill, of_etcd

SIZES = Sizes(
    keys=40_000, changes=20_000, folders=400, large_values=8, leases=4_000, services=4_000, waiters=30_000
)
MAX_READ_CALLS = 35_000  # of one callback: fewer than there are keys
MAX_WRITE_CALLS = 50_000  # about six for each step of the work budget


class Most:
    """``calls``: the most that one callback of an event loop made."""

    def __init__(self) -> None:
        self.calls = 0
        self._now = 0
        self._run = asyncio.Handle._run

    def install(self, monkeypatch: pytest.MonkeyPatch) -> None:
        def counted(handle: Any) -> None:
            self._now = 0
            sys.setprofile(self._count)
            try:
                self._run(handle)
            finally:
                sys.setprofile(None)
                self.calls = max(self.calls, self._now)

        monkeypatch.setattr(asyncio.Handle, "_run", counted)

    def _count(self, frame: Any, event: str, arg: Any) -> None:
        self._now += event in ("call", "c_call")


@pytest.fixture
def node() -> Iterator[RestNode]:
    thread = LoopThread()
    node = RestNode(thread, LIMITS)
    fill(node.service.machine, SIZES)
    yield node
    node.close()
    thread.close()


@pytest.mark.deep
def test_no_request_keeps_the_loop(node: RestNode, monkeypatch: pytest.MonkeyPatch) -> None:
    most = Most()
    most.install(monkeypatch)
    found = {}
    with Connection(node) as client:
        for name, method, path, body, status in [*each(SIZES, node.store.revision), *of_etcd(SIZES, "json")]:
            most.calls = 0
            reply = client.request(method, path, [], body)
            assert reply.status == status, name
            node.run(asyncio.sleep(0))  # the callback that answered is over
            found[name] = most.calls, MAX_READ_CALLS if method == "GET" else MAX_WRITE_CALLS
    assert len(found) > 30
    assert {name: calls for name, (calls, limit) in found.items() if calls > limit} == {}, found
