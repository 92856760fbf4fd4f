"""Tests for read batching: concurrent ``Range`` calls transparently share a read barrier and a task."""

import asyncio
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

import ngh2
import pytest

from raftkv.api.http.memory_reservation import MAX_UNRESERVED_BYTES
from raftkv.database import reads
from raftkv.errors import NoQuorum, ShuttingDown
from raftkv.features.etcd.api import read_batcher
from raftkv.features.etcd.api.status import GrpcError, StatusCode
from raftkv.features.etcd.formats.messages import ProtobufCodec, get_message_class
from tests.support.api.node import RestNode
from tests.support.etcd.http2 import new_client, start_call
from tests.support.etcd.methods import METHODS
from tests.support.logs import capture_logs

RANGE = METHODS["Range"]


class Reader:
    """A connection to a node whose read ``barriers`` are completed manually by the test."""

    def __init__(self, node: RestNode, socket: Any) -> None:
        self.node = node
        self.socket = socket
        self.client = new_client()
        self.barriers: list[asyncio.Future[None]] = []
        self._codes: dict[int, int] = {}
        self._bodies: dict[int, bytes] = defaultdict(bytes)
        pytest.MonkeyPatch().setattr(node.service, "read_barrier", self._barrier)

    def _barrier(self, deadline: float, *, by_lease: bool = False) -> asyncio.Future[None]:
        self.barriers.append(asyncio.get_running_loop().create_future())
        return self.barriers[-1]

    def send(self, *requests: dict[str, Any]) -> list[int]:
        """Send the calls together, let the node start them, and return their stream IDs."""
        streams = []
        for request in requests:
            data = get_message_class(RANGE.request_type)(**request).SerializeToString()
            streams.append(start_call(self.client, "Range"))
            self.client.send_data(streams[-1], b"\0" + len(data).to_bytes(4) + data, end_stream=True)
        self.flush()
        return streams

    def flush(self) -> None:
        self.socket.sendall(self.client.data_to_send())
        self.node.loop.skip(0.05)

    def code(self, stream: int) -> int:
        """Wait for the call to finish, and return its status code."""
        while stream not in self._codes:
            self.client.receive_data(self.socket.recv(1 << 16))
            for event in self.client.events():
                if type(event) is ngh2.DataReceived:
                    self._bodies[event.stream_id] += event.data
                elif code := dict(getattr(event, "headers", ())).get(b"grpc-status"):
                    self._codes[event.stream_id] = int(code)
            self.socket.sendall(self.client.data_to_send())
        return self._codes[stream]

    def response(self, stream: int) -> Any:
        assert self.code(stream) == 0
        return get_message_class(RANGE.response_type).FromString(self._bodies[stream][5:])

    def values(self, stream: int) -> list[bytes]:
        return [kv.value for kv in self.response(stream).kvs]

    def counted(self, code: str) -> int:
        return self.node.service.metrics.etcd_calls[RANGE.grpc_path, "unary", code]


@pytest.fixture
def reader(node: RestNode) -> Iterator[Reader]:
    node.store.put(b"a", b"1", None)
    node.store.put(b"b", b"2", None)
    node.service.database.accounts.poll_initial_catch_up()
    with node.loop.connect(node.port) as socket:
        yield Reader(node, socket)
    node.wait(lambda: node.is_idle)


A = {"key": b"a"}
B = {"key": b"b"}


def test_batched_reads_share_one_barrier_and_get_separate_results(reader: Reader) -> None:
    streams = reader.send(A, B, {"key": b"c"}, {**A, "range_end": b"z"}, {**A, "revision": 99})
    assert (len(reader.barriers), reader.counted("OK"), reader.node.is_idle) == (1, 0, False)
    reader.barriers[0].set_result(None)
    assert list(map(reader.values, streams[:4])) == [[b"1"], [b"2"], [], [b"1", b"2"]]
    assert reader.code(streams[4]) == StatusCode.OUT_OF_RANGE
    assert (len(reader.barriers), reader.counted("OK"), reader.counted("OutOfRange")) == (1, 4, 1)


def test_unexpected_barrier_exception_is_logged_and_fails_each_batched_read(reader: Reader) -> None:
    streams = reader.send(A, B)
    with capture_logs() as lines:
        reader.barriers[0].set_exception(RuntimeError("a bug"))
        assert list(map(reader.code, streams)) == [StatusCode.UNKNOWN] * 2
    assert [line["event"] for line in lines] == ["Request failed"] * 2
    assert reader.node.service.metrics.errors == {"internal": 2}


def test_later_read_waits_for_new_barrier_and_sees_newer_state(reader: Reader) -> None:
    [first] = reader.send(A)
    [second] = reader.send(A)
    reader.barriers[0].set_result(None)
    assert reader.values(first) == [b"1"]
    reader.node.store.put(b"a", b"new", None)
    reader.node.service.term += 1
    reader.barriers[1].set_result(None)
    assert reader.values(second) == [b"new"]
    headers = [reader.response(stream).header for stream in (first, second)]
    assert [(header.revision, header.raft_term) for header in headers] == [(2, 2), (3, 3)]


def test_serializable_and_invalid_reads_do_not_wait_for_barrier(reader: Reader) -> None:
    waiting, local, invalid = reader.send(A, {**B, "serializable": True}, {})
    assert (reader.values(local), reader.code(invalid)) == ([b"2"], StatusCode.INVALID_ARGUMENT)
    reader.barriers[0].set_result(None)
    assert reader.values(waiting) == [b"1"]


def test_barrier_without_quorum_fails_each_batched_read_as_unavailable(reader: Reader) -> None:
    streams = reader.send(A, B)
    reader.barriers[0].set_exception(NoQuorum("no majority"))
    assert list(map(reader.code, streams)) == [StatusCode.UNAVAILABLE] * 2
    assert (len(reader.barriers), reader.counted("Unavailable")) == (1, 2)


def test_shutdown_fails_each_batched_read_as_unavailable(
    reader: Reader, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reject(deadline: float, *, by_lease: bool = False) -> None:
        raise ShuttingDown("this node is stopping")

    monkeypatch.setattr(reader.node.service, "read_barrier", reject)
    assert list(map(reader.code, reader.send(A, B))) == [StatusCode.UNAVAILABLE] * 2


def test_anonymous_read_is_rejected_if_auth_is_enabled_during_barrier(reader: Reader) -> None:
    [stream] = reader.send(A)
    accounts = reader.node.service.database.accounts
    accounts.auth_required = True
    accounts.allows_anonymous = False
    reader.barriers[0].set_result(None)
    assert reader.code(stream) == StatusCode.INVALID_ARGUMENT

    # From now on, a call without credentials is rejected without a barrier.
    assert (reader.code(reader.send(A)[0]), len(reader.barriers)) == (StatusCode.INVALID_ARGUMENT, 1)


def test_cancelled_read_finishes_immediately_without_affecting_batch(reader: Reader) -> None:
    cancelled, other = reader.send(A, B)
    reader.client.reset_stream(cancelled)
    reader.flush()
    assert reader.counted("Canceled") == 1
    reader.barriers[0].set_result(None)
    assert reader.values(other) == [b"2"]


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_large_read_stalled_by_flow_control_does_not_block_batch(
    reader: Reader, *, is_cancelled: bool
) -> None:
    reader.node.store.put(b"large", value := bytes(2 * MAX_UNRESERVED_BYTES), None)
    large, *others = reader.send({"key": b"large"}, A, B)
    reader.barriers[0].set_result(None)
    reader.flush()
    assert reader.counted("OK") == 2
    if is_cancelled:
        reader.client.reset_stream(large)
        reader.flush()
        assert reader.counted("Canceled") == 1
    else:
        assert reader.values(large) == [value]
    assert (list(map(reader.values, others)), len(reader.barriers)) == ([[b"1"], [b"2"]], 1)


def test_read_aborted_during_execution_does_not_cancel_rest_of_batch(
    reader: Reader, monkeypatch: pytest.MonkeyPatch
) -> None:
    reader.node.store.put(b"large", value := bytes(2 * MAX_UNRESERVED_BYTES), None)
    first, second = reader.send(A, {"key": b"large"})
    get = reads.Reader.get
    call = reader.node.connections[0].calls[first]

    def abort_first(self: reads.Reader, key: bytes, *arguments: Any) -> Any:
        if key == b"a":
            call.abort(GrpcError(StatusCode.UNAVAILABLE, "aborted"))
        return get(self, key, *arguments)

    monkeypatch.setattr(reads.Reader, "get", abort_first)
    reader.barriers[0].set_result(None)
    assert reader.values(second) == [value]


def test_reads_beyond_batching_limit_get_separate_barriers(
    reader: Reader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read_batcher, "MAX_BATCHED_READS", 3)
    streams = reader.send(A, A) + reader.send(A, A, A)
    assert len(reader.barriers) == 4
    for barrier in reader.barriers:
        barrier.set_result(None)
    assert list(map(reader.values, streams)) == [[b"1"]] * 5


def test_read_requiring_leader_fails_before_barrier_on_stale_node(reader: Reader) -> None:
    reader.node.service.staleness = 5_000
    stream = start_call(reader.client, "Range", hasleader="true")
    reader.client.send_data(stream, b"\0\0\0\0\3\x0a\1a", end_stream=True)
    reader.flush()
    assert (reader.code(stream), reader.barriers) == (StatusCode.UNAVAILABLE, [])


def test_cached_header_encoding_matches_protobuf_for_every_response_type() -> None:
    encode = ProtobufCodec().encode
    header = {"revision": 1}
    for method in METHODS.values():
        if "header" in method.response_type.fields_by_name:
            assert method.response_type.fields_by_name["header"].number == 1
            for revision in (1, 2, 1):
                header["revision"] = revision
                expected = get_message_class(method.response_type)(header=header).SerializeToString()
                assert encode(method.response_type, {"header": header}) == expected
