"""Comparison of PUT throughput with and without TLS and a user token (``scripts/bench --secure``).

Each cluster has its own wrk, which keeps its connections open, so that handshakes aren't measured. The two
wrk processes alternate in short bursts, so that a busy machine affects both equally.
"""

import argparse
import asyncio
import os
import signal
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from tools.bench.common.harness import echo, report_verdict, running_cluster
from tools.bench.common.secured import create_user_token
from tools.bench.common.wrk import SCRIPT, require_tools

GOAL = 0.75
BURST_S = 0.5
WARM_UP_S = 0.05
CONNECT_S = 2.0


@asynccontextmanager
async def cluster_under_load(
    options: argparse.Namespace, *, is_secure: bool
) -> AsyncIterator[Callable[[], Awaitable[float]]]:
    """Start a cluster and a paused wrk. Yield a function that runs a burst and returns PUTs per second."""
    async with running_cluster(options.directory, is_secured=is_secure) as cluster:
        leader = await cluster.leader()
        wrk = await asyncio.create_subprocess_exec(
            *("wrk", "-t1", f"-c{options.connections}", "-d1h", "-s", SCRIPT, leader.url, "--"),
            *("raftkv", "put", str(options.keys), str(options.value_bytes)),
            env={**os.environ, "STORE_TOKEN": await create_user_token(cluster) if is_secure else ""},
            stdout=asyncio.subprocess.DEVNULL,
        )

        async def revision_after(seconds: float) -> tuple[int, float]:
            await asyncio.sleep(seconds)
            return (await cluster.request("GET", leader, "/v1/status")).body["revision"], time.monotonic()

        async def run_burst() -> float:
            wrk.send_signal(signal.SIGCONT)
            first, started_s = await revision_after(WARM_UP_S)
            last, ended_s = await revision_after(BURST_S)
            wrk.send_signal(signal.SIGSTOP)
            return (last - first) / (ended_s - started_s)

        try:
            await asyncio.sleep(CONNECT_S)
            wrk.send_signal(signal.SIGSTOP)
            yield run_burst
        finally:
            wrk.kill()
            await wrk.wait()


async def run(options: argparse.Namespace) -> int:
    require_tools(wrk="wrk")
    async with (
        cluster_under_load(options, is_secure=False) as plain,
        cluster_under_load(options, is_secure=True) as secure,
    ):
        bursts = round(options.seconds * options.repetitions / BURST_S)
        pairs = [(await plain(), await secure()) for _ in range(bursts)]
    without, secured = map(statistics.median, zip(*pairs, strict=True))
    low, ratio, high = statistics.quantiles([second / max(first, 1) for first, second in pairs])
    echo(f"PUT: {without:,.0f}/s without, {secured:,.0f}/s with TLS and a token")
    echo(f"Median ratio of {bursts} pairs: {ratio:.2f}. Half of them are from {low:.2f} to {high:.2f}")
    return report_verdict("bench --secure", [] if ratio >= GOAL else [f"less than {GOAL} times the speed"])
