"""Wrapper for the load generator wrk, with the requests of ``requests.lua``."""

import asyncio
import json
import os
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tools.bench.common.harness import RunError
from tools.bench.common.process_stats import CpuMeter
from tools.harness.cluster import HarnessNode

SCRIPT = Path(__file__).with_name("requests.lua")
ERROR_KINDS = ("refused", "connect", "read", "write", "timeout")


@dataclass(frozen=True, slots=True)
class LoadResult:
    """The result of one load run."""

    per_second: float  # successful requests
    p50_ms: float
    p99_ms: float
    failed: int  # requests with an error response, or without a response
    errors: str = ""  # counts by kind
    cpu_s: Mapping[str, float] = field(default_factory=dict)  # by node, where known


async def run_wrk(
    url: str,
    request: Sequence[str],
    connections: int,
    seconds: int,
    *,
    threads: int = 1,
    nodes: Sequence[HarnessNode] = (),
) -> LoadResult:
    """Generate load with wrk. Raises RunError if wrk fails.

    Args:
        url: Where to send the requests.
        request: Arguments for requests.lua.
        connections: Total number of connections.
        seconds: Duration of the run.
        threads: Number of wrk threads.
        nodes: Nodes whose CPU time is measured.
    """
    command = ["wrk", f"-t{threads}", f"-c{connections}", f"-d{seconds}s", "--timeout", "10s"]
    meter = CpuMeter(nodes)
    output = await capture_output([*command, "-s", str(SCRIPT), url, "--", *request])
    cpu_s = meter.used_s()
    lines = [line for line in output.splitlines() if line.startswith('{"requests"')]
    if not lines:
        raise RunError(f"wrk printed no result:\n{output}")
    result: dict[str, int] = json.loads(lines[-1])
    return LoadResult(
        per_second=(result["requests"] - result["refused"]) / (result["duration_us"] / 1e6),
        p50_ms=result["p50_us"] / 1e3,
        p99_ms=result["p99_us"] / 1e3,
        failed=sum(result[kind] for kind in ERROR_KINDS),
        errors=", ".join(f"{kind} {result[kind]}" for kind in ERROR_KINDS if result[kind]),
        cpu_s=cpu_s,
    )


async def capture_output(command: Sequence[str], **environment: str) -> str:
    """Run a command, and return its combined stdout and stderr. Raises RunError if it fails."""
    process = await asyncio.create_subprocess_exec(
        *command,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        env={**os.environ, **environment},
    )
    output = (await process.communicate())[0].decode()
    if process.returncode != 0:
        raise RunError(f"{command[0]} failed (exit code {process.returncode}):\n{output}")
    return output


def require_tools(**packages: str) -> None:
    """Raise RunError if a command is missing. ``packages`` maps each command to its Debian package."""
    for tool, package in packages.items():
        if shutil.which(tool) is None:
            raise RunError(f"{tool} is not installed. Debian, Ubuntu: apt install {package}")
