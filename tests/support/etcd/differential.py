"""Sends the same gRPC calls to raftkv and to etcd, and compares what they answer."""

from __future__ import annotations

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
from tests.support.etcd.grpc_client import Grpc, message_types
from tests.support.etcd.servers import Server, etcd
from tests.support.waiting import DEADLINE_S

Fields = dict[str, Any]
NO_WATCH = -1
PASSWORD = "of all users"
_OWN_FIELDS = {"cluster_id", "member_id", "raft_term", "token", "hash_revision"}


class _Short(reprlib.Repr):
    def repr_bytes(self, data: bytes, level: int) -> str:
        return repr(data) if len(data) < 20 else f"{data[:10]!r}... ({len(data)} bytes)"


_SHORT = _Short()
_SHORT.maxlevel, _SHORT.maxdict, _SHORT.maxstring, _SHORT.maxother = 12, 20, 200, 400


class Failure(NamedTuple):
    code: str
    text: str


def fields_of(message: Any) -> Any:
    """A message as dicts and lists, without the fields that differ between any two clusters or releases."""
    if not hasattr(message, "ListFields"):
        return message
    return {
        field.name: [fields_of(each) for each in value] if field.is_repeated else fields_of(value)
        for field, value in message.ListFields()
        if field.name not in _OWN_FIELDS
    }


def require_equal(ours: Any, theirs: Any, where: str) -> None:
    """Show only the first difference: responses can have megabytes."""
    if ours == theirs:
        return
    if type(ours) is type(theirs) is dict and ours.keys() == theirs.keys():
        for name in ours:
            require_equal(ours[name], theirs[name], f"{where}.{name}")
    if type(ours) is type(theirs) is list and len(ours) == len(theirs):
        for at, pair in enumerate(zip(ours, theirs, strict=True)):
            require_equal(*pair, f"{where}[{at}]")
    raise AssertionError(f"{where}\nraftkv: {_SHORT.repr(ours)}\netcd:   {_SHORT.repr(theirs)}")


class WatchStream:
    """``received``: by watch, the events of each revision, and the other messages. So it doesn't matter how
    many revisions a message has, but a revision that is divided without ``fragment`` is a difference.
    """

    def __init__(self, rpc: Grpc, *, is_etcd: bool = False) -> None:
        self._is_etcd = is_etcd
        path, self._request, response = message_types("Watch")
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
        """Takes all events that raftkv has.

        A progress request has no answer while a watch is in the future, so a rejected request marks the end.
        """
        self.send(progress_request={})
        self.send(create_request={"key": b"k" * 10_000})
        while self.receive():
            pass

    def receive(self) -> bool:
        """Take one message. Returns False if it answers the last request of ``flush``."""
        message = self._responses.get(timeout=DEADLINE_S)
        if isinstance(message, Exception):
            raise message
        if message.created and message.canceled and self._is_etcd:
            message.watch_id = NO_WATCH  # as in later releases
        watch = message.watch_id
        if message.events:
            self._fragments[watch] += map(fields_of, message.events)
            if not message.fragment:
                revisions = groupby(self._fragments.pop(watch), lambda event: event["kv"]["mod_revision"])
                self.received[watch] += [list(events) for _, events in revisions]
        elif "--max-key-bytes" in message.cancel_reason:
            return False
        elif watch != NO_WATCH or message.created:
            self.received[watch].append(fields_of(message))
        return True


class Side:
    """The client of one server."""

    def __init__(self, server: Server, closing: ExitStack) -> None:
        self.server = server
        self.rpc = Grpc(server.port)
        self.tokens: dict[str, str] = {}  # by user
        closing.enter_context(self.rpc.channel)

    def of(self, user: str) -> Grpc:
        self.rpc.metadata = {"token": self.tokens[user]} if user in self.tokens else {}
        return self.rpc

    def call(self, name: str, request: Fields, user: str = "root") -> Any:
        """The response's fields, or a ``Failure``."""
        try:
            response = self.of("" if name == "Authenticate" else user)(name, **request)
        except grpc.RpcError as error:
            return Failure(error.code().name, error.details())
        if name == "Authenticate":
            self.tokens[request["name"]] = response.token
        elif name == "AuthDisable":
            self.tokens.clear()
        elif name == "LeaseTimeToLive":
            response.TTL = min(response.TTL, 1)
            response.keys.sort()
        elif name == "LeaseLeases":
            response.leases.sort(key=lambda lease: lease.ID)
        return fields_of(response)


class Both:
    """A node of raftkv and one of etcd, with their default limits."""

    def __init__(self, cluster: LocalCluster, etcd_directory: Path, running: ExitStack) -> None:
        self.revision = 1
        self._cluster = cluster
        self._etcd_directory = etcd_directory
        self._running = running
        self._connect()

    def _connect(self) -> None:
        self.theirs = Side(self._running.enter_context(etcd(self._etcd_directory)), self._running)
        self._cluster.wait_ready()
        self.ours = Side(Server(self._cluster.nodes[0].port), self._running)
        self._streams: dict[str, tuple[WatchStream, WatchStream]] = {}  # by user
        self._running.callback(self.close_watches)

    def restart(self, *, from_snapshot: bool) -> None:
        """Kill raftkv, and stop etcd. Afterwards, clients have no tokens and no watches."""
        if from_snapshot:
            admin = {"user": "root", "password": PASSWORD} if self.ours.tokens else {}
            with self._cluster.client(**admin) as client:
                client.take_snapshot(timeout=DEADLINE_S)
        self._cluster.nodes[0].kill()
        self._cluster.nodes[0].start()
        self._running.close()
        self._connect()

    def call(self, name: str, request: Fields, user: str = "root") -> Fields | None:
        """The response that both gave; None if both failed in the same way."""
        print(user, name, _SHORT.repr(request))  # pytest shows the sequence after a failure
        ours, theirs = (side.call(name, request, user) for side in (self.ours, self.theirs))
        require_equal(ours, theirs, name)
        if isinstance(ours, Failure):
            return None
        self.revision = max(self.revision, ours.get("header", {}).get("revision", 0))
        return dict(ours)

    def watch(self, user: str, **request: Fields) -> None:
        """Send a request on the user's stream."""
        print(user, "Watch", _SHORT.repr(request))
        self.compare_watches()
        if user not in self._streams:
            self._streams[user] = (
                WatchStream(self.ours.of(user)),
                WatchStream(self.theirs.of(user), is_etcd=True),
            )
        for stream in self._streams[user]:
            stream.send(**request)
        self.compare_watches()

    def compare_watches(self) -> None:
        """Only raftkv can say that it has sent everything: in etcd 3.5.1, progress may overtake events. So
        this waits until etcd has sent as much. If etcd sends more, the next comparison fails.
        """
        for user, (ours, theirs) in self._streams.items():
            ours.flush()
            for watch, received in ours.received.items():
                for at, each in enumerate(received):
                    while (
                        len(theirs.received[watch]) <= at and theirs.received.keys() <= ours.received.keys()
                    ):
                        theirs.receive()
                    for its in theirs.received[watch][at : at + 1]:
                        require_equal(each, its, f"watch {watch} of {user}")
            require_equal(dict(ours.received), dict(theirs.received), f"watches of {user}")
            ours.received.clear()
            theirs.received.clear()

    def close_watches(self) -> None:
        while self._streams:
            for stream in self._streams.popitem()[1]:
                stream.close()


@contextmanager
def both_servers(directory: Path) -> Iterator[Both]:
    cluster = LocalCluster(1, directory=directory / "raftkv")
    with cluster, ExitStack() as running:
        yield Both(cluster, directory / "etcd", running)
        assert "Traceback" not in cluster.nodes[0].log_path.read_text(), cluster.logs()
