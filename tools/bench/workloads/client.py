"""Workloads of a Python program: with each build's own client, and with grpcio for etcd.

Threads and tasks share one client, or one gRPC channel. Each lock has its own lease, which takes three calls
with etcd: grant, lock and revoke.
"""

import argparse
import asyncio
import os
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import grpc

from tools.bench.common.etcd import EtcdCluster
from tools.bench.common.percentile import percentile
from tools.bench.common.secured import create_user_token
from tools.bench.common.wrk import capture_output
from tools.bench.workloads import backlog_program, client_program, scan_program
from tools.bench.workloads.client_program import (
    CONTENDERS,
    JOBS_PER_PUT,
    TASKS,
    THREADS,
    TTL_S,
    VALUE,
    measure_in_tasks,
    measure_in_threads,
)
from tools.bench.workloads.etcd_api import OBJECT_BYTES, RANGE, call, connect, encode, open_channel
from tools.bench.workloads.store import DEADLINE_S, ETCD, StoreUnderTest
from tools.bench.workloads.table import WorkloadRow

PUT = "etcdserverpb.KV/Put"
STEADY_PER_S = 600
STEADY_KEYS = 1000

# The gRPC method and pre-encoded request of each operation. etcd's results include no encoding or decoding.
_CALLS = {"get": (RANGE, encode(RANGE, key=b"key")), "put": (PUT, encode(PUT, key=b"key", value=VALUE))}


def measure_grpcio(operation: str, callers: str, store: StoreUnderTest) -> float:
    def lock() -> None:
        lease = call(channel, "etcdserverpb.Lease/LeaseGrant", TTL=TTL_S).ID
        call(channel, "v3lockpb.Lock/Lock", name=b"alone", lease=lease)
        call(channel, "etcdserverpb.Lease/LeaseRevoke", ID=lease)  # also unlocks

    with connect(store.leader) as channel:
        actions = {
            "get": _make_call(store, channel, "get"),
            "put": _make_call(store, channel, "put"),
            "lock": lock,
        }
        actions["put"]()
        return measure_in_threads(actions[operation], callers, store.options.seconds)


async def measure_async_grpcio(operation: str, store: StoreUnderTest) -> float:
    async with async_channel(store) as channel:
        await _make_call(store, channel, "put")()
        return await measure_in_tasks(_make_call(store, channel, operation), TASKS, store.options.seconds)


def _make_call(store: StoreUnderTest, channel: Any, operation: str) -> Callable[[], Any]:
    method, request = _CALLS[operation]
    token = store.cluster.user_token if isinstance(store.cluster, EtcdCluster) else ""
    metadata = (("token", token),) if token else None
    return partial(channel.unary_unary(f"/{method}"), request, timeout=DEADLINE_S, metadata=metadata)


def async_channel(store: StoreUnderTest) -> Any:
    return open_channel(grpc.aio, store.leader)


async def measure_steady_p99_ms(store: StoreUnderTest) -> float:
    """Measure the p99 latency of puts from their scheduled start. Every store gets the same gRPC calls."""

    async def latency_ms(request: bytes, due_s: float) -> float:
        await put(request, timeout=DEADLINE_S)
        return (time.perf_counter() - due_s) * 1000

    value = os.urandom(OBJECT_BYTES)
    requests = [encode(PUT, key=b"steady/%d" % number, value=value) for number in range(STEADY_KEYS)]
    async with async_channel(store) as channel:
        await _make_call(store, channel, "put")()
        put = channel.unary_unary(f"/{PUT}")
        tasks = []
        started_s = time.perf_counter()

        # This run is longer than others, so that it covers several cycles of a node's periodic work.
        for number in range(STEADY_PER_S * 3 * store.options.seconds):
            due_s = started_s + number / STEADY_PER_S
            await asyncio.sleep(max(0.0, due_s - time.perf_counter()))
            tasks.append(asyncio.create_task(latency_ms(requests[number % STEADY_KEYS], due_s)))
        return percentile(await asyncio.gather(*tasks), 99)


async def measure_throughput(operation: str, callers: str, store: StoreUnderTest) -> float:
    if store.name == ETCD and callers == "tasks":
        return await measure_async_grpcio(operation, store)
    if store.name == ETCD:
        return measure_grpcio(operation, callers, store)
    return await run_program(store, client_program.__file__, operation, callers, str(store.options.seconds))


async def measure_enqueue_rate(store: StoreUnderTest) -> float:
    return JOBS_PER_PUT * await measure_throughput("put_many", "one", store)


async def measure_job_rate(store: StoreUnderTest, *, workers: int, job_ms: int) -> float:
    return await run_program(store, backlog_program.__file__, str(workers), str(job_ms))


async def measure_scan_rate(store: StoreUnderTest) -> float:
    return await run_program(store, scan_program.__file__)


async def run_program(store: StoreUnderTest, path: str, *arguments: str) -> float:
    """Run a program with the client of the store's build, and return the rate that it prints."""
    python = str(store.program.with_name("python"))
    environment = {}
    if store.leader.tls:
        _, _, ca = store.leader.tls
        environment = {"RAFTKV_CA": str(ca), "RAFTKV_TOKEN": await create_user_token(store.cluster)}
    output = await capture_output([python, "-I", path, store.leader.url, *arguments], **environment)
    return float(output.split()[-1])


def make_key_rows(_: argparse.Namespace) -> list[WorkloadRow]:
    return [
        WorkloadRow("gets/s, one at a time", partial(measure_throughput, "get", "one")),
        WorkloadRow("puts/s, one at a time", partial(measure_throughput, "put", "one")),
        WorkloadRow(f"gets/s, {THREADS} threads", partial(measure_throughput, "get", "threads")),
        WorkloadRow(f"puts/s, {THREADS} threads", partial(measure_throughput, "put", "threads")),
        WorkloadRow(f"gets/s, {TASKS} tasks (`AsyncClient`)", partial(measure_throughput, "get", "tasks")),
        WorkloadRow(f"puts/s, {TASKS} tasks (`AsyncClient`)", partial(measure_throughput, "put", "tasks")),
    ]


def make_rows(options: argparse.Namespace) -> list[WorkloadRow]:
    return [
        *make_key_rows(options),
        WorkloadRow(f"p99 of a steady {STEADY_PER_S} puts/s of 2 KiB over gRPC, ms", measure_steady_p99_ms),
        WorkloadRow("locks and unlocks/s", partial(measure_throughput, "lock", "one")),
        WorkloadRow(
            f"locks/s with {CONTENDERS} contenders (`AsyncClient`)",
            partial(measure_throughput, "lock", "tasks"),
            with_etcd=False,
        ),
        WorkloadRow(
            "jobs/s of a backlog, 32 workers (`AsyncClient`)",
            partial(measure_job_rate, workers=32, job_ms=0),
            with_etcd=False,
        ),
        WorkloadRow(
            "jobs/s of a backlog, 100 workers, 50 ms jobs (`AsyncClient`)",
            partial(measure_job_rate, workers=100, job_ms=50),
            with_etcd=False,
        ),
        WorkloadRow(
            f"jobs/s enqueued with `put_many`, {JOBS_PER_PUT} per call", measure_enqueue_rate, with_etcd=False
        ),
        # This row comes last, because it leaves many keys in the store.
        WorkloadRow(
            f"keys/s of a scan beside writes: {scan_program.KEYS:,} keys, every fourth rewritten",
            measure_scan_rate,
            with_etcd=False,
        ),
    ]
