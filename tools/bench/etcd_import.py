"""Benchmark that imports a large etcd into three nodes, from a snapshot and live, and compares checksums.

Goal, for a million keys on 2 cores: under 60 s, and under 1.5 GB of memory in each process.
"""

import argparse
import asyncio
import re
import resource
import time
from collections.abc import Sequence
from pathlib import Path

from raftkv.launcher import PROGRAM
from tools.bench.common.etcd import running_etcd_cluster
from tools.bench.common.harness import Host, echo, make_parser, report_verdict, run_main, running_cluster
from tools.bench.common.preload import write_keys
from tools.bench.common.wrk import capture_output, require_tools

GOAL_S = 60
GOAL_MB = 1500


async def fetch_checksum(url: str) -> str:
    return (
        await capture_output(["etcdctl", "--endpoints", url, "--command-timeout=2m", "endpoint", "hashkv"])
    ).split()[-1]


def read_peak_memory_mb(pid: int) -> float:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) * 1.024e-3


async def run(options: argparse.Namespace) -> int:
    missed = []
    async with running_etcd_cluster(options.directory, [Host()]) as etcd:
        url = etcd.nodes[0].url
        file = str(etcd.directory / "etcd.db")
        echo(f"Writing {options.keys:,} keys to etcd")
        await write_keys("etcd", url, options.keys, options.value_bytes)
        await capture_output(["etcdctl", "--endpoints", url, "snapshot", "save", file])
        for source in (["etcd-snapshot", file], ["etcd", url, "--no-follow"]):
            async with running_cluster(options.directory) as cluster:
                started_s = time.monotonic()
                endpoints = ",".join(node.url for node in cluster.nodes)
                process = await asyncio.create_subprocess_exec(
                    *PROGRAM, "import", *source, "--endpoints", endpoints
                )
                exit_code = await process.wait()
                took_s = time.monotonic() - started_s
                checksums = {await fetch_checksum(node.url) for node in (*etcd.nodes, *cluster.nodes)}
                exited_children_mb = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss * 1.024e-3
                max_mb = max(exited_children_mb, *(read_peak_memory_mb(node.pid) for node in cluster.nodes))
            result = f"{source[0]}: {took_s:.1f} s, at most {max_mb:.0f} MB, checksums {sorted(checksums)}"
            echo(result)
            if exit_code or took_s >= GOAL_S or max_mb >= GOAL_MB or len(checksums) > 1:
                missed.append(result)
    return report_verdict("etcd-import", missed)


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("bench etcd-import", "Measure the time and memory of an import from etcd.")
    parser.add_argument("--keys", type=int, default=1_000_000, help="number of keys")
    parser.add_argument("--value-bytes", type=int, default=100, help="size of a value")
    options = parser.parse_args(arguments)
    require_tools(etcdctl="etcd-client")
    return asyncio.run(run(options))


if __name__ == "__main__":
    run_main(main)
