"""Check that aetcd and etcd3gw, which never resume a watch, miss no events.

First their node loses quorum. Then the clients are suspended while more data is written than the socket
buffers can hold.
"""

import argparse
import asyncio
import signal
import sys
from collections.abc import Sequence

from tools.bench.common.harness import echo, make_parser, report_verdict, run_main, running_cluster
from tools.e2e.etcd_clients import SOURCES, WATCHED_KEY, read_reports, wait_for_report
from tools.e2e.programs import ProgramRunner

LIBRARIES = {"aetcd": "1.0.0", "etcd3gw": "2.8.0"}
OUTAGE_S = 15
# Longer than every timeout for clients that stop reading.
SUSPENDED_S = 40
PADDING = " " + "x" * 100_000


async def run(options: argparse.Namespace) -> int:
    async with running_cluster(options.directory) as cluster:
        with ProgramRunner(cluster.directory) as programs:
            echo("Installing the clients")
            programs.run(sys.executable, "-m", "venv", "clients")
            programs.run("clients/bin/pip", "install", *map("==".join, LIBRARIES.items()))
            node, *others = cluster.nodes
            command = "clients/bin/python", str(SOURCES / "python_watchers.py")
            watchers = [programs.start(name, *command, name, WATCHED_KEY, node.url) for name in LIBRARIES]
            expected = ["ready"]

            async def write(count: int) -> None:
                for _ in range(count):
                    expected.append(str(len(expected)))
                    reply = await cluster.put(node, WATCHED_KEY, expected[-1] + PADDING)
                    assert reply.status < 300, reply

            async def check() -> None:
                for watcher in watchers:
                    await wait_for_report(watcher, expected[-1])
                    assert read_reports(watcher) == expected, f"{watcher.log_path.stem}: wrong events"
                    echo(f"  {watcher.log_path.stem} has all {len(expected) - 1} changes")

            await check()
            echo(f"kill -9 two of three nodes, for {OUTAGE_S} s")
            for other in others:
                other.kill()
            await asyncio.sleep(OUTAGE_S)
            for other in others:
                other.start()
            await cluster.leader()
            await write(3)
            await check()

            echo(f"Suspending the clients for {SUSPENDED_S} s")
            for watcher in watchers:
                watcher.process.send_signal(signal.SIGSTOP)
            await write(200)
            await asyncio.sleep(SUSPENDED_S)
            for watcher in watchers:
                watcher.process.send_signal(signal.SIGCONT)
            await check()
    return report_verdict("etcd-python", [])


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("e2e etcd-python", "Test aetcd and etcd3gw watches across outages and pauses.")
    return asyncio.run(run(parser.parse_args(arguments)))


if __name__ == "__main__":
    run_main(main)
