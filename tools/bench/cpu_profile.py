"""CPU profile of the leader, per request, for PUT, linearizable GET and stale GET (Linux only).

wrk sends requests, and py-spy samples the leader's stack, with native frames. A sample is attributed to the
innermost frame that matches one of ``COMPONENTS``. CPU time per thread comes from /proc, and excludes the
load generator.
"""

import argparse
import asyncio
import os
import re
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from tools.bench.common.harness import Cluster, RunError, echo, make_parser, run_main, running_cluster
from tools.bench.common.preload import write_keys
from tools.bench.common.process_stats import cpu_seconds
from tools.bench.common.wrk import capture_output, require_tools, run_wrk
from tools.harness.cluster import HarnessNode

REQUESTS = {"PUT": "put", "GET": "get", "stale GET": "stale"}  # operations of requests.lua
CONNECTIONS = 64
KEYS = 10_000
VALUE_BYTES = 64
SAMPLES_PER_S = 200
WARM_UP_S = 2

# A frame is "function (file:line)". The first match counts.
COMPONENTS: tuple[tuple[str, re.Pattern[str]], ...] = (
    ("kernel: socket writes", re.compile(r"^(__)?(libc_)?(write|writev|send|sendmsg|sendto) \(")),
    ("kernel: socket reads", re.compile(r"^(__)?(libc_)?(read|readv|recv|recvmsg|recvfrom) \(")),
    ("kernel: epoll", re.compile(r"^(__)?epoll_")),
    ("aiohttp: HTTP parser", re.compile(r"_http_parser|llhttp|multidict|yarl|aiohttp/streams")),
    ("peer connections", re.compile(r"raftkv/(transport|wire)|_websocket|(web|client)_ws")),
    ("aiohttp: other", re.compile(r"aiohttp/")),
    ("REST API", re.compile(r"raftkv/api")),
    ("consensus and replica", re.compile(r"raftkv/(consensus|replica)")),
    ("state machine", re.compile(r"raftkv/(state_machine|protocol)")),
    ("log", re.compile(r"raftkv/storage")),
    ("driver", re.compile(r"raftkv/(server|histograms)")),
    ("event loop", re.compile(r"asyncio/|uvloop")),
)


@dataclass(frozen=True, slots=True)
class CpuProfile:
    """CPU time per request, in microseconds. ``components`` breaks down the leader's event loop thread."""

    per_second: float
    components: Mapping[str, float]
    disk_us: float  # the leader's other threads
    followers_us: float  # total of all followers

    @property
    def leader_us(self) -> float:
        return sum(self.components.values()) + self.disk_us


def classify_stack(stack: Sequence[str]) -> str:
    """Return the component that a sample belongs to. ``stack`` has the outermost frame first."""
    for frame in reversed(stack):
        for name, pattern in COMPONENTS:
            if pattern.search(frame):
                return name
    return "event loop"


def compute_shares(raw: str) -> dict[str, float]:
    """Return each component's share of the event loop thread's samples.

    ``raw`` is py-spy's output, with a line ``frame;frame;... samples`` for each stack.
    """
    counts: Counter[str] = Counter()
    for line in raw.splitlines():
        frames, _, samples = line.rpartition(" ")
        stack = frames.split(";")
        if not any("threading.py" in frame for frame in stack):
            counts[classify_stack(stack)] += int(samples)
    return {name: count / counts.total() for name, count in counts.items()}


def read_thread_cpu_seconds(pid: int) -> dict[int, float]:
    """Return the cumulative CPU time of each thread."""
    return {int(path.name): cpu_seconds(path / "stat") for path in Path(f"/proc/{pid}/task").iterdir()}


async def profile(cluster: Cluster, operation: str, seconds: int, directory: Path) -> CpuProfile:
    leader = await cluster.leader()
    nodes = [leader, *cluster.others(leader)]
    request = ("raftkv", operation, str(KEYS), str(VALUE_BYTES))
    await run_wrk(leader.url, request, CONNECTIONS, WARM_UP_S)
    # Measure CPU time without py-spy, which pauses the process for each sample.
    before = [read_thread_cpu_seconds(node.pid) for node in nodes]
    run = await run_wrk(leader.url, request, CONNECTIONS, seconds)
    used = [
        {
            thread: cpu_s - earlier.get(thread, 0.0)
            for thread, cpu_s in read_thread_cpu_seconds(node.pid).items()
        }
        for node, earlier in zip(nodes, before, strict=True)
    ]
    if run.failed:
        raise RunError(f"{run.failed} requests failed")
    load = asyncio.create_task(run_wrk(leader.url, request, CONNECTIONS, seconds + 1))
    shares = compute_shares(await sample_stacks(leader, seconds, directory / f"{operation}.raw"))
    await load
    to_us = 1e6 / (run.per_second * seconds)
    loop_us = used[0][leader.pid] * to_us
    return CpuProfile(
        run.per_second,
        {name: share * loop_us for name, share in shares.items()},
        sum(used[0].values()) * to_us - loop_us,
        sum(sum(by_thread.values()) for by_thread in used[1:]) * to_us,
    )


def find_py_spy() -> str:
    executable = shutil.which("py-spy", path=f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    if executable is None:
        raise RunError("py-spy is not installed: .venv/bin/pip install py-spy")
    return executable


async def sample_stacks(node: HarnessNode, seconds: int, path: Path) -> str:
    command = [find_py_spy(), "record", "--native", "-f", "raw", "-r", str(SAMPLES_PER_S), "-d", str(seconds)]
    await capture_output([*command, "-o", str(path), "--pid", str(node.pid)])
    return path.read_text()  # noqa: ASYNC240 - nothing else is running


def format_table(profiles: Mapping[str, CpuProfile]) -> str:
    lines = [f"| µs per request | {' | '.join(profiles)} |", f"|---|{'---:|' * len(profiles)}"]

    def row(name: str, values: Sequence[float]) -> str:
        return f"| {name} | {' | '.join(f'{value:.1f}' for value in values)} |"

    columns = profiles.values()
    lines += [row(name, [profile.components.get(name, 0.0) for profile in columns]) for name, _ in COMPONENTS]
    lines.append(row("disk thread", [profile.disk_us for profile in columns]))
    lines.append(row("**leader**", [profile.leader_us for profile in columns]))
    lines.append(row("**followers, together**", [profile.followers_us for profile in columns]))
    lines.append(row("requests per second", [profile.per_second for profile in columns]))
    return "\n".join(lines)


async def run(options: argparse.Namespace) -> int:
    find_py_spy()
    require_tools(wrk="wrk")
    async with running_cluster(options.directory) as cluster:
        await write_keys("raftkv", (await cluster.leader()).url, KEYS, VALUE_BYTES)
        with tempfile.TemporaryDirectory() as directory:
            profiles = {
                name: await profile(cluster, operation, options.seconds, Path(directory))
                for name, operation in REQUESTS.items()
            }
    echo(format_table(profiles))
    return 0


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("bench profile", "Show where the leader's CPU time goes, per request.")
    parser.add_argument("--seconds", type=int, default=8, help="duration of each measurement")
    return asyncio.run(run(parser.parse_args(arguments)))


if __name__ == "__main__":
    run_main(main)
