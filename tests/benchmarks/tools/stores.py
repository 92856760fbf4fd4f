"""The stores that scripts/bench compares: clusters on this machine, with default settings."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import aiohttp

from tests.benchmarks.tools.etcd import running_etcd_cluster, text64
from tests.benchmarks.tools.harness import POLL_S, Cluster, Host, RunError, running_cluster
from tests.cluster.harness import Node

LEASE_MS = 200  # raftkv's option for lease reads
BATCH = 100  # operations per batch, as in requests.lua
WRITE_CONNECTIONS = 16
SNAPSHOT_DEADLINE_S = 300.0
_MAX_REQUEST_BYTES = 512 << 10
_JSON = {"Content-Type": "application/json"}


@dataclass(frozen=True, slots=True)
class StoreSpec:
    """``key_factor``: multiplies the number of keys."""

    kind: str  # raftkv or etcd
    nodes: int = 3
    key_factor: int = 1


STAGES: Mapping[str, Mapping[str, StoreSpec]] = {
    "stores": {"raftkv": StoreSpec("raftkv"), "etcd": StoreSpec("etcd")},
    "nodes": {"raftkv": StoreSpec("raftkv", nodes=5), "three": StoreSpec("raftkv")},
    "keys": {"raftkv": StoreSpec("raftkv", key_factor=100), "tenth": StoreSpec("raftkv", key_factor=10)},
}
"""Stores that run side by side: the one under test, then the one it is compared with."""


@dataclass(frozen=True, slots=True)
class Store:
    """A running cluster. ``addresses``: HOST:PORT for clients, of the leader first, as ``processes``."""

    kind: str
    version: str
    addresses: tuple[str, ...]
    processes: tuple[Node, ...]
    key_factor: int
    cluster: Cluster

    def urls(self, target: str) -> list[str]:
        """Of the nodes that a load on ``target`` uses: leader, follower, or all."""
        chosen = {"leader": slice(0, 1), "follower": slice(1, 2), "all": slice(None)}[target]
        return [f"http://{address}" for address in self.addresses[chosen]]


@asynccontextmanager
async def running_stores(stage: str, directory: Path | None) -> AsyncIterator[dict[str, Store]]:
    """Start the stores of a stage. ``directory``: parent of their data directories."""
    async with AsyncExitStack() as stack:
        stores = {}
        for name, spec in STAGES[stage].items():
            if spec.kind == "etcd":
                etcd = running_etcd_cluster(directory, [Host()] * spec.nodes)
                cluster: Cluster = await stack.enter_async_context(etcd)
            else:
                options = ("--lease-ms", str(LEASE_MS))
                raftkv = running_cluster(directory, spec.nodes, options=options)
                cluster = await stack.enter_async_context(raftkv)
            stores[name] = await store_of(cluster, spec)
        yield stores


async def store_of(cluster: Cluster, spec: StoreSpec) -> Store:
    leader = await cluster.leader()
    status = await cluster.status(leader)
    processes = (leader, *cluster.others(leader))
    addresses = tuple(each.url.removeprefix("http://") for each in processes)
    version = status["version"] if status else "unknown"
    return Store(spec.kind, version, addresses, processes, spec.key_factor, cluster)


async def has_same_leader(store: Store) -> bool:
    """Whether the leader hasn't changed since the start."""
    status = await store.cluster.status(store.processes[0])
    return status is not None and status["role"] == "leader"


async def fill(store: Store, keys: int, value_bytes: int) -> None:
    """Write every key once, and wait for the snapshots that this causes."""
    await write_keys(store.kind, f"http://{store.addresses[0]}", keys, value_bytes)
    if store.kind == "raftkv":
        async with aiohttp.ClientSession() as session:
            await asyncio.gather(*(_snapshot_finished(session, process) for process in store.processes))


async def write_keys(kind: str, url: str, keys: int, value_bytes: int) -> None:
    """Write every key once, in batches, through the node at ``url``."""
    size = max(1, min(BATCH, _MAX_REQUEST_BYTES // value_bytes))
    batches = iter([range(first, min(first + size, keys)) for first in range(0, keys, size)])
    value = b"x" * value_bytes

    async def write(session: aiohttp.ClientSession) -> None:
        for numbers in batches:
            path, body = _batch(kind, numbers, value)
            async with session.post(f"{url}{path}", data=body, headers=_JSON) as response:
                if response.status != 200:
                    raise RunError(f"Can't write keys: {response.status} {await response.text()}")

    async with aiohttp.ClientSession() as session:
        await asyncio.gather(*(write(session) for _ in range(WRITE_CONNECTIONS)))


def _batch(kind: str, numbers: Iterable[int], value: bytes) -> tuple[str, str]:
    """Path and body of a request that writes these keys."""
    keys = [key_of(number) for number in numbers]
    if kind == "raftkv":
        text = value.decode()
        return "/v1/batch", json.dumps({"ops": [{"put": {"key": key, "value": text}} for key in keys]})
    value64 = text64(value)
    puts = [{"request_put": {"key": text64(key.encode()), "value": value64}} for key in keys]
    return "/v3/kv/txn", json.dumps({"success": puts})


async def _snapshot_finished(session: aiohttp.ClientSession, process: Node) -> None:
    """Wait until the node takes no snapshot."""
    deadline = time.monotonic() + SNAPSHOT_DEADLINE_S
    while True:
        async with session.get(f"{process.url}/v1/status") as response:
            if not (await response.json())["snapshot"]["taking"]:
                return
        if time.monotonic() > deadline:
            raise RunError(f"{process.name} did not finish its snapshot within {SNAPSHOT_DEADLINE_S:g} s")
        await asyncio.sleep(POLL_S)


async def take_snapshot(store: Store) -> None:
    """Take a snapshot on the leader."""
    leader = store.processes[0]
    async with aiohttp.ClientSession() as session:
        async with session.post(f"{leader.url}/v1/snapshot") as response:
            if response.status not in (200, 504):  # 504: it continues
                raise RunError(f"Can't take a snapshot: {response.status} {await response.text()}")
        await _snapshot_finished(session, leader)


def key_of(number: int) -> str:
    """As in requests.lua."""
    return f"key{number:05}"


def put_request(store: Store, number: int, value: bytes) -> bytes:
    """A complete HTTP/1.1 request to the leader."""
    if store.kind == "raftkv":
        line, kind, body = f"PUT /v1/kv/{key_of(number)}", "application/octet-stream", value
    else:
        line, kind = "POST /v3/kv/put", "application/json"
        body = json.dumps({"key": text64(key_of(number).encode()), "value": text64(value)}).encode()
    host = store.addresses[0]
    head = f"{line} HTTP/1.1\r\nHost: {host}\r\nContent-Type: {kind}\r\nContent-Length: {len(body)}\r\n\r\n"
    return head.encode() + body


def grpc_put(key: bytes, value: bytes) -> bytes:
    """etcdserverpb.PutRequest (key = 1, value = 2) as a gRPC message."""
    return _grpc(_field(1, key) + _field(2, value))


def grpc_range(key: bytes) -> bytes:
    """etcdserverpb.RangeRequest (key = 1) as a gRPC message."""
    return _grpc(_field(1, key))


def _grpc(message: bytes) -> bytes:
    return b"\0" + len(message).to_bytes(4, "big") + message


def _field(number: int, raw: bytes) -> bytes:
    """A length-delimited protobuf field."""
    size, length = len(raw), bytearray()
    while size > 0x7F:
        length.append(size & 0x7F | 0x80)
        size >>= 7
    return bytes([number << 3 | 2, *length, size]) + raw
