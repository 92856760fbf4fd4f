"""No request keeps a node's loop for long, whatever the store holds.

Counted in function calls, so that it doesn't depend on the machine: each row that is walked over is one at
least. ``scripts/bench costly-requests`` measures the same requests in ms, with a million keys.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import msgspec
import pytest

from raftkv.kv.commands.features import FEATURE_LEVEL
from tests.support.api.client import Connection
from tests.support.api.node import RestNode
from tests.support.api.stream import Stream
from tests.support.costs.requests import LIMITS, Sizes, each, fill, of_etcd
from tests.support.kv.encoded import encode_delete_range, encode_level, encode_put
from tests.support.virtual_time import MemoryLoop

SIZES = Sizes(
    keys=40_000, changes=20_000, folders=400, large_values=8, leases=4_000, services=4_000, waiters=30_000
)
MAX_READ_CALLS = 35_000  # of one callback: fewer than there are keys
MAX_WRITE_CALLS = 50_000  # about six for each step of the work budget
MAX_JSON_BYTES = 3 << 20  # more than one value, if all of it must be escaped


class Most:
    """The most ``calls`` that one callback of an event loop made, and ``json_bytes`` that it encoded."""

    def __init__(self) -> None:
        self.calls = self.json_bytes = 0
        self._now = self._json_bytes = 0
        self._dumps = msgspec.json.encode
        self._run = asyncio.Handle._run

    def install(self, monkeypatch: pytest.MonkeyPatch) -> None:
        def counted(handle: Any) -> None:
            self._now = self._json_bytes = 0
            sys.setprofile(self._count)
            try:
                self._run(handle)
            finally:
                sys.setprofile(None)
                self.calls = max(self.calls, self._now)

        def dumps(*arguments: Any, **options: Any) -> bytes:
            encoded = self._dumps(*arguments, **options)
            self._json_bytes += len(encoded)
            self.json_bytes = max(self.json_bytes, self._json_bytes)
            return encoded

        monkeypatch.setattr(asyncio.Handle, "_run", counted)
        monkeypatch.setattr(msgspec.json, "encode", dumps)

    def _count(self, frame: Any, event: str, arg: Any) -> None:
        self._now += event in ("call", "c_call")


@pytest.fixture
def node(loop: MemoryLoop) -> Iterator[RestNode]:
    with closing(RestNode(loop, LIMITS)) as node:
        yield node


@pytest.mark.deep
def test_no_request_keeps_the_loop(node: RestNode, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(node.service.machine, SIZES)
    most = Most()
    most.install(monkeypatch)
    found = {}
    with Connection(node) as client:
        for name, method, path, body, status in [*each(SIZES, node.store.revision), *of_etcd(SIZES, "json")]:
            most.calls = most.json_bytes = 0
            reply = client.request(method, path, [], body)
            assert reply.status == status, name
            node.run(asyncio.sleep(0))  # the callback that answered is over
            assert most.json_bytes < MAX_JSON_BYTES, name
            found[name] = most.calls, MAX_READ_CALLS if method == "GET" else MAX_WRITE_CALLS
    assert len(found) > 30
    assert {name: calls for name, (calls, limit) in found.items() if calls > limit} == {}, found


def test_a_revision_with_large_previous_values_is_sent_in_slices(
    node: RestNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.run(node.service.propose(encode_level(FEATURE_LEVEL)))
    keys = [b"big/%d" % number for number in range(5)]
    for command in (*(encode_put(key, b"\n" * 400_000) for key in keys), encode_delete_range(b"a", b"z")):
        node.run(node.service.propose(command))
    most = Most()
    most.install(monkeypatch)
    with closing(Stream(node, "?prefix=big/&prev=true&from=6")) as stream:
        stream.event()
        events = [stream.event() for _ in keys]
    assert [event["id"] for event in events] == ["6.1", "6.2", "6.3", "6.4", "6"]
    assert {event["prev"]["value"] for event in events} == {"\n" * 400_000}
    assert most.json_bytes < MAX_JSON_BYTES
