"""Workloads over etcd's gRPC API. Every store gets the same calls.

grpcio blocks the event loop, which has nothing else to do meanwhile.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import time
from functools import partial
from typing import Any

import grpc

from raftkv.etcd.formats.messages import DESCRIPTOR_POOL, get_message_class
from tests.support.cluster.harness import Node
from tools.bench.common.process_stats import resident_bytes, written_bytes
from tools.bench.common.wrk import output_of, require_tools
from tools.bench.workloads.store import DEADLINE_S, Store
from tools.bench.workloads.table import Row

RANGE = "etcdserverpb.KV/Range"
TXN = "etcdserverpb.KV/Txn"
OBJECT_BYTES = 2048
GROWTH_BYTES = 4096
BATCH = 100
LISTED = 10_000


def connect(node: Node) -> Any:
    options = [("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]
    return grpc.insecure_channel(f"{node.host}:{node.port}", options)


def encode(method: str, **fields: Any) -> bytes:
    input_type = DESCRIPTOR_POOL.FindMethodByName(method.replace("/", ".")).input_type
    return bytes(get_message_class(input_type)(**fields).SerializeToString())


def decode(method: str, response: bytes) -> Any:
    return get_message_class(
        DESCRIPTOR_POOL.FindMethodByName(method.replace("/", ".")).output_type
    ).FromString(response)


def send(channel: Any, method: str, request: bytes, timeout_s: float = DEADLINE_S) -> bytes:
    return bytes(channel.unary_unary(f"/{method}")(request, timeout=timeout_s))


def call(channel: Any, method: str, **fields: Any) -> Any:
    return decode(method, send(channel, method, encode(method, **fields)))


def key(number: int) -> bytes:
    """Return a key in the style of Kubernetes."""
    return b"/registry/pods/team-%03d/web-%08d" % (number // 5000, number)


def put(number: int, value_bytes: int) -> dict[str, Any]:
    return {"request_put": {"key": key(number), "value": os.urandom(value_bytes)}}


async def load(store: Store, keys: int, value_bytes: int) -> float:
    """Fill the store up to ``keys`` keys. Return the cumulative loading time in seconds."""
    with connect(store.leader) as channel:
        for first in range(store.loaded_keys, keys, BATCH):
            end = min(first + BATCH, keys)
            request = encode(TXN, success=[put(number, value_bytes) for number in range(first, end)])
            started_s = time.perf_counter()
            send(channel, TXN, request)
            store.loading_s += time.perf_counter() - started_s
            store.loaded_keys = end
    await store.settle()
    return store.loading_s


async def restart_s(store: Store, keys: int, value_bytes: int) -> float:
    """Kill a follower, or the only node, and time its restart until it serves a linearizable read."""
    await load(store, keys, value_bytes)
    node = next(iter(store.cluster.others(store.leader)), store.leader)
    node.kill()
    started_s = time.perf_counter()
    node.start()
    while True:
        try:
            with connect(node) as channel:
                response = send(channel, RANGE, encode(RANGE, key=key(keys - 1)), timeout_s=1)
        except grpc.RpcError:
            assert node.alive, node.log_tail(5)
            await asyncio.sleep(0.05)
        else:
            assert decode(RANGE, response).kvs, "the last key is missing"
            return time.perf_counter() - started_s


async def memory_mb(store: Store, keys: int, value_bytes: int) -> float:
    await load(store, keys, value_bytes)
    return max(resident_bytes(node.pid) for node in store.cluster.nodes) / 1e6


async def list_ms(store: Store, count: int, *, keys_only: bool = False) -> float:
    await load(store, store.options.keys, OBJECT_BYTES)
    with connect(store.leader) as channel:
        call(channel, RANGE, key=key(0))  # connects
        started_s = time.perf_counter()
        response = send(channel, RANGE, encode(RANGE, key=key(0), range_end=key(count), keys_only=keys_only))
        took_s = time.perf_counter() - started_s
    assert len(decode(RANGE, response).kvs) == count, "keys are missing"
    return took_s * 1000


async def calls_per_second(store: Store, method: str, request: bytes, count: int, width: int) -> float:
    """Measure calls per second with ``width`` connections, each with ``width`` concurrent calls."""
    require_tools(h2load="nghttp2-client")
    await load(store, store.options.keys, OBJECT_BYTES)
    with connect(store.leader) as channel:
        response_bytes = len(framed(send(channel, method, request)))
    body = store.cluster.directory / "request"
    body.write_bytes(framed(request))
    command = ["h2load", f"-n{count}", f"-c{width}", f"-m{width}", "-d", str(body), "-Hte: trailers"]
    output = await output_of([*command, "-Hcontent-type: application/grpc", f"{store.leader.url}/{method}"])
    match = re.search(rf"([\d.]+) req/s.* {count} succeeded.*\((\d+)\) data", output, re.DOTALL)
    assert match, output
    # h2load doesn't see the gRPC status, but an error response has no body, so check the bytes received.
    assert int(match[2]) >= count * response_bytes, f"calls have failed:\n{output}"
    return float(match[1])


def framed(message: bytes) -> bytes:
    return b"\0" + len(message).to_bytes(4, "big") + message


def growth_rows(options: argparse.Namespace) -> list[Row]:
    keys = options.megabytes * 1_000_000 // GROWTH_BYTES
    size = {"keys": keys, "value_bytes": GROWTH_BYTES}
    small = f"{options.megabytes / 10:,g} MB"
    large = f"{options.megabytes:,} MB"

    async def per_byte(store: Store, count: int) -> float:
        await load(store, count, GROWTH_BYTES)
        return written_bytes(store.leader.pid) / (count * GROWTH_BYTES)

    disk = "bytes written to disk per byte loaded"
    return [
        Row(f"{disk}: {small}", partial(per_byte, count=keys // 10), once=True),
        Row(f"{disk}: {large}", partial(per_byte, count=keys), once=True),
        Row(f"load {large}, s", partial(load, **size), once=True),
        Row(f"memory with {large}, MB", partial(memory_mb, **size), once=True),
        Row(f"restart with {large}, s", partial(restart_s, **size)),
    ]


def rows(options: argparse.Namespace) -> list[Row]:
    size = {"keys": options.keys, "value_bytes": OBJECT_BYTES}
    listed = min(LISTED, options.keys)
    update = encode(
        TXN,
        compare=[{"key": key(0), "target": "MOD", "result": "GREATER"}],
        success=[put(0, OBJECT_BYTES)],
        failure=[{"request_range": {"key": key(0)}}],
    )
    updates = partial(calls_per_second, method=TXN, request=update)
    gets = partial(calls_per_second, method=RANGE, request=encode(RANGE, key=key(0)))
    return [
        Row(f"load {options.keys:,} values, s", partial(load, **size), once=True),
        Row("memory of a node, MB", partial(memory_mb, **size), once=True),
        Row(
            "conditional updates/s, one at a time",
            partial(updates, count=250 * options.seconds, width=1),
        ),
        Row(
            "conditional updates/s, 64 at a time",
            partial(updates, count=3000 * options.seconds, width=8),
        ),
        Row("gets/s, 64 at a time", partial(gets, count=5000 * options.seconds, width=8)),
        Row(f"list {listed:,} values, ms", partial(list_ms, count=listed)),
        Row("list all keys, ms", partial(list_ms, count=options.keys, keys_only=True)),
        Row("restart of a follower, s", partial(restart_s, **size)),
    ]
