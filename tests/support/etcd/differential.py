"""A differential test harness that sends the same gRPC calls to raftkv and etcd and compares responses."""

import reprlib
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import groupby
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from typing import Any, NamedTuple

import grpc

from raftkv.testing import LocalCluster
from tests.support.etcd.grpc_client import GrpcClient, get_message_types
from tests.support.etcd.servers import GatewayClient, run_etcd
from tools.harness.waiting import DEADLINE_S

Fields = dict[str, Any]
NO_WATCH = -1
PASSWORD = "of all users"
_IGNORED_FIELDS = {"cluster_id", "member_id", "raft_term", "token", "hash_revision"}


class _ShortRepr(reprlib.Repr):
    def repr_bytes(self, data: bytes, level: int) -> str:
        return repr(data) if len(data) < 20 else f"{data[:10]!r}... ({len(data)} bytes)"


_SHORT_REPR = _ShortRepr()
_SHORT_REPR.maxlevel = 12
_SHORT_REPR.maxdict = 20
_SHORT_REPR.maxstring = 200
_SHORT_REPR.maxother = 400


class RpcFailure(NamedTuple):
    code: str
    text: str


def extract_fields(message: Any) -> Any:
    """Convert a message to dicts and lists, omitting fields that vary between clusters or releases."""
    if not hasattr(message, "ListFields"):
        return message
    return {
        field.name: [extract_fields(item) for item in value] if field.is_repeated else extract_fields(value)
        for field, value in message.ListFields()
        if field.name not in _IGNORED_FIELDS
    }


def assert_equal(ours: Any, theirs: Any, where: str) -> None:
    """Assert equality. Report only the first difference, because responses can be megabytes long."""
    if ours == theirs:
        return
    if type(ours) is type(theirs) is dict and ours.keys() == theirs.keys():
        for name in ours:
            assert_equal(ours[name], theirs[name], f"{where}.{name}")
    if type(ours) is type(theirs) is list and len(ours) == len(theirs):
        for index, pair in enumerate(zip(ours, theirs, strict=True)):
            assert_equal(*pair, f"{where}[{index}]")
    raise AssertionError(f"{where}\nraftkv: {_SHORT_REPR.repr(ours)}\netcd:   {_SHORT_REPR.repr(theirs)}")


class WatchStream:
    """A gRPC watch stream that normalizes its responses for comparison.

    ``received`` maps each watch ID to its events, grouped by revision, and its other messages. The number of
    revisions per message therefore doesn't matter, but splitting a revision without ``fragment`` does.
    """

    def __init__(self, rpc: GrpcClient, *, is_etcd: bool = False) -> None:
        self._is_etcd = is_etcd
        path, self._request, response = get_message_types("Watch")
        self.received = defaultdict[int, list[Any]](list)
        self._fragments = defaultdict[int, list[Fields]](list)
        self._requests = SimpleQueue[bytes]()
        self._responses = SimpleQueue[Any]()
        call = rpc.channel.stream_stream(path, None, response.FromString)
        self._call = call(iter(self._requests.get, b""), metadata=list(rpc.metadata.items()))
        self._reader = Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        try:
            for message in self._call:
                self._responses.put(message)
        except grpc.RpcError as error:
            self._responses.put(error)

    def close(self) -> None:
        self._call.cancel()
        self._requests.put(b"")
        self._reader.join()

    def send(self, **request: Fields) -> None:
        self._requests.put(self._request(**request).SerializeToString())

    def flush(self) -> None:
        """Receive all of raftkv's pending events.

        A progress request gets no response while a watch starts at a future revision, so a rejected request
        marks the end.
        """
        self.send(progress_request={})
        self.send(create_request={"key": b"k" * 10_000})
        while self.receive():
            pass

    def receive(self) -> bool:
        """Receive one message. Return False if it is the response to the end marker of ``flush``."""
        message = self._responses.get(timeout=DEADLINE_S)
        if isinstance(message, Exception):
            raise message
        if message.created and message.canceled and self._is_etcd:
            message.watch_id = NO_WATCH  # as in later releases
        watch = message.watch_id
        if message.events:
            self._fragments[watch] += map(extract_fields, message.events)
            if not message.fragment:
                revisions = groupby(self._fragments.pop(watch), lambda event: event["kv"]["mod_revision"])
                self.received[watch] += [list(events) for _, events in revisions]
        elif "--max-key-bytes" in message.cancel_reason:
            return False
        elif watch != NO_WATCH or message.created:
            self.received[watch].append(extract_fields(message))
        return True


class NormalizingClient:
    """A client for one of the two servers being compared."""

    def __init__(self, server: GatewayClient, closing: ExitStack) -> None:
        self.server = server
        self.rpc = GrpcClient(server.port)
        self.tokens: dict[str, str] = {}  # by user
        closing.enter_context(self.rpc.channel)

    def as_user(self, user: str) -> GrpcClient:
        self.rpc.metadata = {"token": self.tokens[user]} if user in self.tokens else {}
        return self.rpc

    def call(self, name: str, request: Fields, user: str = "root") -> Any:
        """Call a method, and return the normalized response fields or a ``RpcFailure``."""
        try:
            response = self.as_user("" if name == "Authenticate" else user)(name, **request)
        except grpc.RpcError as error:
            return RpcFailure(error.code().name, error.details())
        if name == "Authenticate":
            self.tokens[request["name"]] = response.token
        elif name == "AuthDisable":
            self.tokens.clear()
        elif name == "LeaseTimeToLive":
            response.TTL = min(response.TTL, 1)
            response.keys.sort()
        elif name == "LeaseLeases":
            response.leases.sort(key=lambda lease: lease.ID)
        return extract_fields(response)


class DifferentialHarness:
    """A raftkv node and an etcd node, with their default limits."""

    def __init__(self, cluster: LocalCluster, etcd_directory: Path, running: ExitStack) -> None:
        self.revision = 1
        self._cluster = cluster
        self._etcd_directory = etcd_directory
        self._running = running
        self._connect()

    def _connect(self) -> None:
        self.theirs = NormalizingClient(
            self._running.enter_context(run_etcd(self._etcd_directory)), self._running
        )
        self._cluster.wait_ready()
        self.ours = NormalizingClient(GatewayClient(self._cluster.nodes[0].port), self._running)
        self._streams: dict[str, tuple[WatchStream, WatchStream]] = {}  # by user
        self._running.callback(self.close_watches)

    def restart(self, *, from_snapshot: bool) -> None:
        """Kill raftkv, stop etcd, and restart both. Clients lose their tokens and watches."""
        if from_snapshot:
            admin = {"user": "root", "password": PASSWORD} if self.ours.tokens else {}
            with self._cluster.client(**admin) as client:
                client.take_snapshot(timeout=DEADLINE_S)
        self._cluster.nodes[0].kill()
        self._cluster.nodes[0].start()
        self._running.close()
        self._connect()

    def call(self, name: str, request: Fields, user: str = "root") -> Fields | None:
        """Call both servers and return their common response, or None if both failed identically."""
        print(user, name, _SHORT_REPR.repr(request))  # pytest shows the sequence after a failure
        ours, theirs = (side.call(name, request, user) for side in (self.ours, self.theirs))
        assert_equal(ours, theirs, name)
        if isinstance(ours, RpcFailure):
            return None
        self.revision = max(self.revision, ours.get("header", {}).get("revision", 0))
        return dict(ours)

    def watch(self, user: str, **request: Fields) -> None:
        """Send a request on the user's stream."""
        print(user, "Watch", _SHORT_REPR.repr(request))
        self.compare_watches()
        if user not in self._streams:
            self._streams[user] = (
                WatchStream(self.ours.as_user(user)),
                WatchStream(self.theirs.as_user(user), is_etcd=True),
            )
        for stream in self._streams[user]:
            stream.send(**request)
        self.compare_watches()

    def compare_watches(self) -> None:
        """Check that both servers have sent the same watch responses.

        Only raftkv can confirm that it has sent everything: in etcd 3.5.1, progress notifications may
        overtake events. So wait until etcd has sent as much. If etcd sends more, the next comparison fails.
        """
        for user, (ours, theirs) in self._streams.items():
            ours.flush()
            for watch, received in ours.received.items():
                for index, actual in enumerate(received):
                    while (
                        len(theirs.received[watch]) <= index
                        and theirs.received.keys() <= ours.received.keys()
                    ):
                        theirs.receive()
                    for expected in theirs.received[watch][index : index + 1]:
                        assert_equal(actual, expected, f"watch {watch} of {user}")
            assert_equal(dict(ours.received), dict(theirs.received), f"watches of {user}")
            ours.received.clear()
            theirs.received.clear()

    def close_watches(self) -> None:
        while self._streams:
            for stream in self._streams.popitem()[1]:
                stream.close()


@contextmanager
def run_both_servers(directory: Path) -> Iterator[DifferentialHarness]:
    cluster = LocalCluster(1, directory=directory / "raftkv")
    with cluster, ExitStack() as running:
        yield DifferentialHarness(cluster, directory / "etcd", running)
        assert "Traceback" not in cluster.nodes[0].log_path.read_text(), cluster.logs()
