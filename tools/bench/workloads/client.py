"""Workloads of a Python program: with each build's own client, and with grpcio for etcd."""

from __future__ import annotations

import argparse
import asyncio
import os
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import grpc

from tools.bench.common.open_loop import percentile
from tools.bench.common.wrk import output_of
from tools.bench.workloads import backlog_program, client_program
from tools.bench.workloads.client_program import (
    CONTENDERS,
    TASKS,
    THREADS,
    TTL_S,
    VALUE,
    in_tasks,
    in_threads,
)
from tools.bench.workloads.etcd_api import OBJECT_BYTES, RANGE, call, connect, encode
from tools.bench.workloads.store import DEADLINE_S, ETCD, Store
from tools.bench.workloads.table import Row

PUT = "etcdserverpb.KV/Put"
STEADY_PER_S = 600
STEADY_KEYS = 1000

# The gRPC method and pre-encoded request of each operation. etcd's results include no encoding or decoding.
_CALLS = {"get": (RANGE, encode(RANGE, key=b"key")), "put": (PUT, encode(PUT, key=b"key", value=VALUE))}


def with_grpcio(operation: str, callers: str, store: Store) -> float:
    def lock() -> None:
        lease = call(channel, "etcdserverpb.Lease/LeaseGrant", TTL=TTL_S).ID
        call(channel, "v3lockpb.Lock/Lock", name=b"alone", lease=lease)
        call(channel, "etcdserverpb.Lease/LeaseRevoke", ID=lease)  # also unlocks

    with connect(store.leader) as channel:
        actions = {"get": _action(channel, "get"), "put": _action(channel, "put"), "lock": lock}
        actions["put"]()
        return in_threads(actions[operation], callers, store.options.seconds)


async def with_async_grpcio(operation: str, store: Store) -> float:
    async with _async_channel(store) as channel:
        await _action(channel, "put")()
        return await in_tasks(_action(channel, operation), TASKS, store.options.seconds)


def _action(channel: Any, operation: str) -> Callable[[], Any]:
    method, request = _CALLS[operation]
    return partial(channel.unary_unary(f"/{method}"), request, timeout=DEADLINE_S)


def _async_channel(store: Store) -> Any:
    return grpc.aio.insecure_channel(f"{store.leader.host}:{store.leader.port}")


async def steady_p99_ms(store: Store) -> float:
    """Measure the p99 latency of puts from their scheduled start. Every store gets the same gRPC calls."""

    async def latency_ms(request: bytes, due_s: float) -> float:
        await put(request, timeout=DEADLINE_S)
        return (time.perf_counter() - due_s) * 1000

    value = os.urandom(OBJECT_BYTES)
    requests = [encode(PUT, key=b"steady/%d" % number, value=value) for number in range(STEADY_KEYS)]
    async with _async_channel(store) as channel:
        await _action(channel, "put")()
        put = channel.unary_unary(f"/{PUT}")
        tasks = []
        started_s = time.perf_counter()

        # This run is longer than others, so that it covers several cycles of a node's periodic work.
        for number in range(STEADY_PER_S * 3 * store.options.seconds):
            due_s = started_s + number / STEADY_PER_S
            await asyncio.sleep(max(0.0, due_s - time.perf_counter()))
            tasks.append(asyncio.create_task(latency_ms(requests[number % STEADY_KEYS], due_s)))
        return percentile(await asyncio.gather(*tasks), 99)


async def per_second(operation: str, callers: str, store: Store) -> float:
    if store.name == ETCD and callers == "tasks":
        return await with_async_grpcio(operation, store)
    if store.name == ETCD:
        return with_grpcio(operation, callers, store)
    return await _run_program(store, client_program.__file__, operation, callers, str(store.options.seconds))


async def jobs_per_second(store: Store, *, workers: int, job_ms: int) -> float:
    return await _run_program(store, backlog_program.__file__, str(workers), str(job_ms))


async def _run_program(store: Store, path: str, *arguments: str) -> float:
    """Run a program with the client of the store's build, and return the rate that it prints."""
    python = str(store.program.with_name("python"))
    output = await output_of([python, "-I", path, store.leader.url, *arguments])
    return float(output.split()[-1])


def rows(_: argparse.Namespace) -> list[Row]:
    return [
        Row("gets/s, one at a time", partial(per_second, "get", "one")),
        Row("puts/s, one at a time", partial(per_second, "put", "one")),
        Row(f"gets/s, {THREADS} threads", partial(per_second, "get", "threads")),
        Row(f"puts/s, {THREADS} threads", partial(per_second, "put", "threads")),
        Row(f"gets/s, {TASKS} tasks (`AsyncClient`)", partial(per_second, "get", "tasks")),
        Row(f"puts/s, {TASKS} tasks (`AsyncClient`)", partial(per_second, "put", "tasks")),
        Row(f"p99 of a steady {STEADY_PER_S} puts/s of 2 KiB over gRPC, ms", steady_p99_ms),
        Row("locks and unlocks/s", partial(per_second, "lock", "one")),
        Row(
            f"locks/s with {CONTENDERS} contenders (`AsyncClient`)",
            partial(per_second, "lock", "tasks"),
            with_etcd=False,
        ),
        Row(
            "jobs/s of a backlog, 32 workers (`AsyncClient`)",
            partial(jobs_per_second, workers=32, job_ms=0),
            with_etcd=False,
        ),
        Row(
            "jobs/s of a backlog, 100 workers, 50 ms jobs (`AsyncClient`)",
            partial(jobs_per_second, workers=100, job_ms=50),
            with_etcd=False,
        ),
    ]
