"""Test that locks, elections and watches of etcd's Go, Rust and Node clients survive a leader crash.

The programs in clients/ take ``JOB KEY URL...``, and report in lines that start with "> ", first "ready".
``watch`` reports each value. ``lock`` and ``election`` report "acquired", and "released" once their stdin is
closed.

Two nodes, one after the other, become the leader and are killed. Go and Node know only these two, so they are
sure to lose their connection. Rust uses the third node, because its binding can't resume a call. It doesn't
support elections either.
"""

import argparse
import asyncio
import shutil
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from tools.bench.common.etcd import etcd_call
from tools.bench.common.harness import Cluster, echo, make_parser, report_verdict, run_main, running_cluster
from tools.bench.common.wrk import require_tools
from tools.e2e.programs import Program, ProgramRunner
from tools.harness.cluster import HarnessNode
from tools.harness.waiting import until

SOURCES = Path(__file__).resolve().with_name("clients")
DEBIAN_GOPATH = "/usr/share/gocode"  # has etcd's client after: apt install golang-etcd-server-dev
RUST_PACKAGE = "etcd-client-py==0.5.1"
NODE_PACKAGES = ("etcd3@1.1.2", "@grpc/grpc-js@1.14.7")
DOWN_S = 14  # longer than the lease TTL of the Go and Node clients
WATCHED_KEY = "counter"


def install(programs: ProgramRunner) -> dict[str, list[str]]:
    """Install the clients, and return the command for each."""
    shutil.copytree(SOURCES, programs.directory, dirs_exist_ok=True)
    programs.run("go", "build", "-o", "go-client", "client.go", GO111MODULE="off", GOPATH=DEBIAN_GOPATH)
    programs.run(sys.executable, "-m", "pip", "install", "--target", ".", RUST_PACKAGE)
    programs.run("npm", "install", "--prefix", ".", "--ignore-scripts", "--no-audit", *NODE_PACKAGES)
    return {
        "Go": ["./go-client"],
        "Rust": [sys.executable, "-u", "rust_client.py"],
        "Node": ["node", "client.js"],
    }


def read_reports(program: Program) -> list[str]:
    return [line[2:] for line in program.output().splitlines() if line.startswith("> ")]


async def wait_for_report(program: Program, report: str) -> None:
    await until(lambda: report in read_reports(program), f"{program.log_path.stem} reports {report!r}")


class ClientFailoverScenario:
    def __init__(self, cluster: Cluster, programs: ProgramRunner) -> None:
        self.cluster = cluster
        self.programs = programs
        self.survivor, *self.victims = cluster.nodes
        self.watchers: dict[str, Program] = {}
        self.pairs: dict[str, tuple[Program, Program]] = {}  # (holder, waiter)
        self.values: list[str] = []

    async def start(self, language: str, command: Sequence[str]) -> None:
        urls = [node.url for node in ([self.survivor] if language == "Rust" else self.victims)]

        async def launch(name: str, job: str, key: str, report: str) -> Program:
            program = self.programs.start(f"{language}-{name}", *command, job, key, *urls)
            await wait_for_report(program, report)
            return program

        self.watchers[language] = await launch("watch", "watch", WATCHED_KEY, "ready")
        for job in ["lock"] if language == "Rust" else ["lock", "election"]:
            key = f"{language} {job}"
            holder = await launch(f"{job}-holder", job, key, "acquired")
            self.pairs[key] = holder, await launch(f"{job}-waiter", job, key, "ready")

    async def write(self, duration_s: float) -> None:
        end = time.monotonic() + duration_s
        while time.monotonic() < end:
            self.values.append(str(len(self.values)))
            reply = await self.cluster.put(self.survivor, WATCHED_KEY, self.values[-1])
            assert reply.status < 300, reply
            await asyncio.sleep(0.02)

    async def kill_as_leader(self, node: HarnessNode) -> None:
        session = self.cluster.session
        leader = await self.cluster.leader()
        status = await etcd_call(session, node.url, "/v3/maintenance/status", {})
        target = {"targetID": status["header"]["member_id"]}
        await etcd_call(session, leader.url, "/v3/maintenance/transfer-leadership", target)
        await self.write(DOWN_S / 2)  # clients need time to reconnect to a restarted node
        assert await self.cluster.leader() is node, f"{node.name} isn't the leader"
        echo(f"kill -9 the leader {node.name}, for {DOWN_S} s")
        node.kill()
        await self.cluster.leader()
        await self.write(DOWN_S)
        node.start()
        await self.cluster.until_caught_up(node)

    async def check(self) -> None:
        for name, (holder, waiter) in self.pairs.items():
            assert read_reports(waiter) == ["ready"], f"{name}: two holders"
            holder.close_input()
            await wait_for_report(holder, "released")
            await wait_for_report(waiter, "acquired")
            echo(f"  {name}: kept by its holder, then passed to the one that waited")
        for language, watcher in self.watchers.items():
            await wait_for_report(watcher, self.values[-1])
            assert read_reports(watcher) == ["ready", *self.values], f"{language} watch: wrong events"
            echo(f"  {language} watch: all {len(self.values)} changes, once and in order")


async def run(options: argparse.Namespace) -> int:
    require_tools(go="golang-go golang-etcd-server-dev", npm="npm")
    async with running_cluster(options.directory) as cluster:
        with ProgramRunner(cluster.directory) as programs:
            echo("Installing the clients")
            trial = ClientFailoverScenario(cluster, programs)
            for language, command in install(programs).items():
                await trial.start(language, command)
            for node in trial.victims:
                await trial.kill_as_leader(node)
            await trial.check()
    return report_verdict("etcd-clients", [])


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("e2e etcd-clients", "Kill the leader under etcd's clients for Go, Rust and Node.")
    return asyncio.run(run(parser.parse_args(arguments)))


if __name__ == "__main__":
    run_main(main)
