"""The floor: what three Python processes need for a request if they do nothing but copy it, sync it, and put
it into a dict, with the revisions, history and results that the API promises. No consensus, checksums,
snapshots, limits or checks. Only for ``builds.py``.

It takes the command line of ``raftkv serve``, so that the same code measures both. n1 is always the leader.
"""

from __future__ import annotations

import asyncio
import os
import re
import sys
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from struct import Struct
from typing import Any

import aiohttp.web  # noqa: F401 - for its memory
import orjson
import uvloop

_LENGTH = re.compile(rb"(?i)content-length: (\d+)")
_LOG_BYTES = 64 << 20  # allocated in advance, each time
_HEADER = Struct("<QQQ")  # of a value: create_revision, mod_revision, version


def option(name: str) -> str:
    return sys.argv[sys.argv.index(name) + 1]


class Connection(asyncio.Protocol):
    """From a client, or from the leader, which passes on the requests as they are."""

    def __init__(self, on_request: Callable[[Any, bytes], None]) -> None:
        self._on_request, self._rest = on_request, b""

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        data, start = self._rest + data, 0
        while (body_at := data.find(b"\r\n\r\n", start) + 4) >= 4:
            length = _LENGTH.search(data, start, body_at)
            if (end := body_at + int(length[1] if length else 0)) > len(data):
                break
            self._on_request(self._transport, data[start:end])
            start = end
        self._rest = data[start:]


class Follower(asyncio.Protocol):
    """As the leader sees it. It acknowledges each request with one byte."""

    def __init__(self, acknowledge: Callable[[bytes], None]) -> None:
        self._acknowledge = acknowledge

    def data_received(self, data: bytes) -> None:
        self._acknowledge(data)


class Node:
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._leads = option("--id") == "n1"
        self._store: dict[bytes, bytes] = {}
        self._revision = 0
        self._history: deque[tuple[int, bytes, bytes | None, bytes]] = deque(maxlen=50_000)
        self._followers: list[Any] = []
        self._watchers: list[Any] = []
        self._turn: list[bytes] = []
        self._waiting: list[tuple[Any, bytes]] = []
        self._acknowledged, self._committed = [0, 0, 0], 0
        self._done: Callable[[bytes], None] = partial(self._acknowledge, 0)
        self._disk: SimpleQueue[list[bytes]] = SimpleQueue()

    async def run(self) -> None:
        threading.Thread(target=self._write, daemon=True).start()
        ports = [int(each.rpartition(":")[2]) for each in option("--cluster").split(",")]
        await self._listen(ports[int(option("--id")[1:]) - 1], self._from_leader)
        while self._leads and (number := len(self._followers) + 1) < len(ports):
            follower = partial(Follower, partial(self._acknowledge, number))
            try:
                self._followers.append(
                    (await self._loop.create_connection(follower, "127.0.0.1", ports[number]))[0]
                )
            except OSError:
                await asyncio.sleep(0.1)
        await self._listen(int(option("--listen").rpartition(":")[2]), self._from_client)
        await asyncio.Future()

    async def _listen(self, port: int, on_request: Callable[[Any, bytes], None]) -> None:
        await self._loop.create_server(partial(Connection, on_request), "127.0.0.1", port, backlog=1024)

    def _from_client(self, client: Any, request: bytes) -> None:
        if request.startswith(b"GET /v1/status"):
            status = {"role": "leader" if self._leads else "follower", "leader": "n1", "version": ""}
            _respond(
                client, orjson.dumps({**status, "keys": len(self._store), "snapshot": {"taking": False}})
            )
        elif request.startswith(b"GET /v1/watch"):
            client.write(b"HTTP/1.1 200 OK\r\n\r\n")
            self._watchers.append(client)
        else:
            self._waiting.append((client, request))
            self._add(request)

    def _from_leader(self, leader: Any, request: bytes) -> None:
        self._done = leader.write
        self._add(request)
        self._apply(request)

    def _add(self, request: bytes) -> None:
        if not self._turn:
            self._loop.call_soon(self._end_turn)
        self._turn.append(request)

    def _end_turn(self) -> None:
        requests, self._turn = self._turn, []
        for follower in self._followers:
            follower.writelines(requests)
        if requests[0].startswith(b"GET"):  # the measurements never mix reads and writes
            self._done(bytes(len(requests)))
        else:
            self._disk.put(requests)

    def _write(self) -> None:
        log, size, allocated = os.open(option("--data-dir") + ".wal", os.O_CREAT | os.O_WRONLY), 0, 0
        while requests := self._disk.get():
            while not self._disk.empty() and len(requests) < 512:
                requests += self._disk.get()
            if size >= allocated:
                os.posix_fallocate(log, 0, allocated := size + _LOG_BYTES)
            size += os.write(log, b"".join(requests))
            os.fdatasync(log)
            self._loop.call_soon_threadsafe(self._done, bytes(len(requests)))

    def _acknowledge(self, node: int, data: bytes) -> None:
        self._acknowledged[node] += len(data)
        count = sorted(self._acknowledged)[1] - self._committed
        self._committed += count
        for client, request in self._waiting[:count]:
            _respond(client, self._apply(request))
        del self._waiting[:count]

    def _apply(self, request: bytes) -> bytes:
        head, _, body = request.partition(b"\r\n\r\n")
        method, path, _ = head.split(b" ", 2)
        if method == b"GET":
            return self._store.get(path.removeprefix(b"/v1/kv/"), b"")[_HEADER.size :]
        if method == b"PUT":
            while self._watchers:
                self._watchers.pop().write(body)
            results = [self._put(path.removeprefix(b"/v1/kv/"), body)]
        else:
            puts = [each["put"] for each in orjson.loads(body)["ops"]]
            results = [self._put(put["key"].encode(), put["value"].encode()) for put in puts]
        if not self._leads:
            return b""
        return orjson.dumps(
            [
                {"put": {"revision": at, "version": version, "created": version == 1}}
                for at, version in results
            ]
        )

    def _put(self, key: bytes, value: bytes) -> tuple[int, int]:
        """Returns the revision and the version."""
        revision = self._revision = self._revision + 1
        old = self._store.get(key)
        created, _, version = (revision, 0, 0) if old is None else _HEADER.unpack_from(old)
        new = self._store[key] = _HEADER.pack(created, revision, version + 1) + value
        self._history.append((revision, key, old, new))
        return revision, version + 1


def _respond(client: Any, body: bytes) -> None:
    if not client.is_closing():
        client.write(
            b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%s"
            % (len(body), body)
        )


async def main() -> None:
    await Node().run()


if __name__ == "__main__":
    uvloop.run(main())
