"""Tests that no request blocks a node's event loop for long, whatever the store contains.

Work is measured in function calls, to be independent of the machine: each scanned row costs at least one.
"""

import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any
from unittest.mock import patch

import msgspec
import pytest

from raftkv.database import large_requests
from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL
from tests.support.api.client import Connection
from tests.support.api.node import RestNode
from tests.support.api.watch_stream import RawWatchStream
from tests.support.virtual_time import MemoryLoop
from tools.harness.encoded import encode_delete_range, encode_level, encode_put
from tools.harness.expensive_requests import (
    LIMITS,
    StoreSizes,
    fill_store,
    generate_etcd_requests,
    generate_rest_requests,
)

SIZES = StoreSizes(
    keys=40_000, changes=20_000, folders=400, large_values=8, leases=4_000, services=4_000, waiters=30_000
)
MAX_READ_CALLS = 35_000  # of one callback: fewer than there are keys
MAX_WRITE_CALLS = 50_000  # about six for each step of the work budget
MAX_JSON_BYTES = 3 << 20  # more than one value, if all of it must be escaped

# Long computations yield based on this time estimate, so an expensive step counts for more than a cheap one.
S_PER_CALL = 0.2e-6
S_PER_JSON_BYTE = 1e-9


class PeakCallbackCost:
    """The maximum function ``calls`` and encoded ``json_bytes`` of any single event loop callback."""

    def __init__(self) -> None:
        self.calls = self.json_bytes = 0
        self._now = self._json_bytes = 0
        self._worked_s = 0.0
        self._dumps = msgspec.json.encode

    @contextmanager
    def counting(self, loop: MemoryLoop) -> Iterator[None]:
        """Measure the loop's callbacks. The test's own work counts toward the next callback."""
        with (
            patch.object(msgspec.json, "encode", self._encode),
            patch.object(loop, "after_callback", self._end),
            patch.object(large_requests, "perf_counter", lambda: self._worked_s),
        ):
            sys.setprofile(self._count)
            try:
                yield
            finally:
                sys.setprofile(None)

    def _end(self) -> None:
        self.calls = max(self.calls, self._now)
        self.json_bytes = max(self.json_bytes, self._json_bytes)
        self._now = self._json_bytes = 0

    def _encode(self, *arguments: Any, **options: Any) -> bytes:
        encoded = self._dumps(*arguments, **options)
        self._json_bytes += len(encoded)
        self._worked_s += S_PER_JSON_BYTE * len(encoded)
        return encoded

    def _count(self, frame: Any, event: str, arg: Any) -> None:
        if event in ("call", "c_call"):
            self._now += 1
            self._worked_s += S_PER_CALL


@pytest.fixture
def node(loop: MemoryLoop) -> Iterator[RestNode]:
    with closing(RestNode(loop, LIMITS)) as node:
        yield node


@pytest.mark.deep
def test_expensive_requests_do_bounded_work_per_event_loop_callback(node: RestNode, loop: MemoryLoop) -> None:
    fill_store(node.service.machine, SIZES)
    costs = {}
    with Connection(node) as client:
        # The first request to etcd's API imports its modules.
        assert client.request("POST", "/v3/kv/range", [], b'{"key": "YQ=="}').status == 200
        for name, method, path, body, status in [
            *generate_rest_requests(SIZES, node.store.revision),
            *generate_etcd_requests(SIZES),
        ]:
            peak = PeakCallbackCost()
            with peak.counting(loop):
                reply = client.request(method, path, [], body)
            assert reply.status == status, name
            assert peak.calls, name
            assert peak.json_bytes < MAX_JSON_BYTES, name
            costs[name] = peak.calls, MAX_READ_CALLS if method == "GET" else MAX_WRITE_CALLS
    assert len(costs) > 30
    assert {name: calls for name, (calls, limit) in costs.items() if calls > limit} == {}, costs


def test_watch_with_large_previous_values_encodes_bounded_json_per_event_loop_callback(
    node: RestNode, loop: MemoryLoop
) -> None:
    node.run(node.service.propose(encode_level(FEATURE_LEVEL)))
    keys = [b"big/%d" % number for number in range(5)]
    for command in (*(encode_put(key, b"\n" * 400_000) for key in keys), encode_delete_range(b"a", b"z")):
        node.run(node.service.propose(command))
    peak = PeakCallbackCost()
    with peak.counting(loop), closing(RawWatchStream(node, "?prefix=big/&prev=true&from=6")) as stream:
        stream.read_event()
        events = [stream.read_event() for _ in keys]
    assert [event["id"] for event in events] == ["6.1", "6.2", "6.3", "6.4", "6"]
    assert {event["prev"]["value"] for event in events} == {"\n" * 400_000}
    assert 0 < peak.json_bytes < MAX_JSON_BYTES
