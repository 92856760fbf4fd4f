"""Run three PostgreSQL servers with Patroni on raftkv. Kill the primary, then raftkv's leader, then both.

Throughout, the test sends inserts to every server and polls its role. No acknowledged row may be lost, and
there may never be two primaries. Patroni uses its default timeouts, so this takes a few minutes.
"""

import argparse
import asyncio
import itertools
import json
import os
import shutil
import signal
import time
from asyncio.subprocess import PIPE, STDOUT, Process
from collections.abc import Sequence
from contextlib import aclosing, suppress
from typing import Any

from raftkv.launcher import HOST, reserve_ports
from tools.bench.common.harness import (
    Cluster,
    echo,
    make_parser,
    report_verdict,
    run_main,
    running_cluster,
)
from tools.bench.common.wrk import require_tools
from tools.e2e.postgres import ACCOUNT, postgres_directory
from tools.e2e.programs import Program, ProgramRunner
from tools.harness.waiting import until

TTL_S = 30  # Patroni's default TTL for the primary's lease
DEADLINE_S = 180
QUERY_INTERVAL_S = 0.05
RECONNECT_S = 0.5


class PsqlConnection:
    """A psql process that is restarted after an error."""

    def __init__(self, port: int) -> None:
        self._url = f"postgresql://postgres@{HOST}:{port}/postgres"
        self._psql: Process | None = None

    async def query(self, sql: str) -> str:
        """Return the ``value`` column of the single result row, or "" after an error or warning."""
        if self._psql is None:
            command = (postgres_directory() / "psql", "-XAtq", self._url)
            self._psql = await asyncio.create_subprocess_exec(
                *command, stdin=PIPE, stdout=PIPE, stderr=STDOUT, limit=1 << 24
            )
        assert self._psql.stdin is not None
        assert self._psql.stdout is not None
        self._psql.stdin.write(f"{sql} \\gset\n\\echo result :value\n".encode())
        line = (await self._psql.stdout.readline()).decode()
        if line.startswith("result "):
            return line.removeprefix("result ").strip()
        await self.aclose()
        return ""

    async def aclose(self) -> None:
        psql, self._psql = self._psql, None
        if psql is not None:
            if psql.returncode is None:
                # Process.kill() may reap the child, which triggers an asyncio warning.
                with suppress(ProcessLookupError):
                    os.kill(psql.pid, signal.SIGKILL)
            await psql.communicate()
            assert psql.stdin is not None
            with suppress(ConnectionError):  # psql exited without reading its input
                await psql.stdin.wait_closed()


class PatroniServer:
    """A Patroni process and the PostgreSQL server that it manages."""

    patroni: Program

    def __init__(self, name: str, cluster: Cluster, programs: ProgramRunner) -> None:
        self.name = name
        self._programs = programs
        self.port, self._api_port = reserve_ports(2)
        self.is_primary = False  # as of the last poll
        self.promotions = 0
        self.acknowledged: list[int] = []
        self._home = programs.directory / name
        self._home.mkdir()
        programs.write(f"{name}.yml", json.dumps(self._settings(cluster)))
        if ACCOUNT:
            for path in (programs.directory, self._home, self._home.with_suffix(".yml")):
                shutil.chown(path, "postgres")
        programs.callback(self._signal_postgres, signal.SIGQUIT)

    def _settings(self, cluster: Cluster) -> dict[str, Any]:
        address = f"{HOST}:{self.port}"
        api = f"{HOST}:{self._api_port}"
        return {
            "scope": "trial",
            "name": self.name,
            "etcd3": {"hosts": [f"{node.host}:{node.port}" for node in cluster.nodes]},
            "restapi": {"listen": api, "connect_address": api},
            "watchdog": {"mode": "off"},
            "bootstrap": {
                "dcs": {"synchronous_mode": True, "synchronous_mode_strict": True},
                "initdb": ["data-checksums", "no-locale", {"auth": "trust"}],
            },
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "bin_dir": str(postgres_directory()),
                "data_dir": str(self._home / "data"),
                "pgpass": str(self._home / "pgpass"),
                "use_pg_rewind": True,
                "basebackup": {"checkpoint": "fast"},
                "authentication": {
                    "superuser": {"username": "postgres"},
                    "replication": {"username": "copy"},
                },
                "parameters": {"unix_socket_directories": ""},
            },
        }

    def start(self) -> None:
        environment = os.environ | {"HOME": str(self._home)}
        command = ("patroni", f"{self.name}.yml")
        self.patroni = self._programs.start(self.name, *command, env=environment, **ACCOUNT)

    def kill(self) -> None:
        self.patroni.kill()
        self._signal_postgres(signal.SIGKILL)

    def _signal_postgres(self, signum: int) -> None:
        with suppress(FileNotFoundError, ProcessLookupError):
            # The PID is negative during recovery in single-user mode.
            os.kill(abs(int((self._home / "data/postmaster.pid").read_text().split()[0])), signum)

    async def query(self, sql: str) -> str:
        async with aclosing(PsqlConnection(self.port)) as connection:
            return await connection.query(sql)


class FailoverScenario:
    def __init__(self, cluster: Cluster, programs: ProgramRunner) -> None:
        self.cluster = cluster
        self.servers = [PatroniServer(f"pg{number}", cluster, programs) for number in (1, 2, 3)]
        self.violations: set[str] = set()
        self._rows = itertools.count()

    async def insert_rows(self, server: PatroniServer) -> None:
        async with aclosing(PsqlConnection(server.port)) as connection:
            for row in self._rows:
                result = await connection.query(f"INSERT INTO trial VALUES ({row}) RETURNING value")
                if result:
                    server.acknowledged.append(row)
                await asyncio.sleep(QUERY_INTERVAL_S if result else RECONNECT_S)

    async def monitor_role(self, server: PatroniServer) -> None:
        async with aclosing(PsqlConnection(server.port)) as connection:
            while True:
                result = await connection.query("SELECT pg_is_in_recovery() AS value")
                server.promotions += result == "f" and not server.is_primary
                server.is_primary = result == "f"
                if len(names := [peer.name for peer in self.servers if peer.is_primary]) > 1:
                    self.violations.add(f"{' and '.join(names)} were primaries at the same time")
                await asyncio.sleep(QUERY_INTERVAL_S if result else RECONNECT_S)

    def primary(self) -> PatroniServer:
        primaries = [server for server in self.servers if server.is_primary]
        assert primaries, "There is no primary"
        return primaries[0]

    async def until_replicated(self) -> None:
        async def is_replicated() -> bool:
            await asyncio.sleep(RECONNECT_S)
            for server in self.servers:
                server.patroni.output()
            # Patroni promotes only the standby that this key names.
            sync = await self.cluster.items(self.cluster.nodes[0], "/service/trial/sync")
            if not any(json.loads(item["value"]).get("sync_standby") for item in sync.values()):
                return False
            sql = "SELECT count(*) AS value FROM pg_stat_replication WHERE state = 'streaming'"
            return await self.primary().query(sql) == "2"

        await until(is_replicated, "two standbys follow, one of them synchronously", DEADLINE_S)

    async def until_written(self, servers: Sequence[PatroniServer], rows: int) -> None:
        def count() -> int:
            return sum(len(server.acknowledged) for server in servers)

        target = count() + rows
        await until(lambda: count() >= target, "a primary accepts writes", DEADLINE_S)

    async def check_rows(self) -> None:
        acknowledged = {row for server in self.servers for row in server.acknowledged}
        stored_rows = await self.primary().query("SELECT string_agg(value::text, ' ') AS value FROM trial")
        lost = acknowledged - set(map(int, stored_rows.split()))
        echo(f"  {len(acknowledged)} transactions acknowledged, {len(lost)} lost")
        if lost:
            self.violations.add(f"{len(lost)} acknowledged transactions are lost")

    async def crash(self, *, of_primary: bool, of_leader: bool) -> None:
        await self.until_written(self.servers, 100)
        primary = self.primary()
        leader = await self.cluster.leader()
        promotions = primary.promotions
        started = time.monotonic()
        if of_leader:
            echo(f"kill -9 raftkv's leader {leader.name}")
            leader.kill()
        if of_primary:
            echo(f"kill -9 the primary {primary.name}")
            primary.kill()
            await self.until_written([server for server in self.servers if server is not primary], 10)
            echo(f"  {self.primary().name} accepts writes after {time.monotonic() - started:.0f} s")
            primary.start()
        else:
            await asyncio.sleep(TTL_S + 10)
            await self.until_written(self.servers, 10)
            if primary.is_primary and primary.promotions == promotions:
                echo(f"  {primary.name} has stayed the primary for {time.monotonic() - started:.0f} s")
            else:
                self.violations.add(f"{primary.name} didn't stay the primary")
        if of_leader:
            leader.start()
            await self.cluster.until_caught_up(leader)
        await self.until_replicated()
        await self.check_rows()

    async def run(self) -> None:
        for server in self.servers:
            server.start()
        jobs = (self.monitor_role, self.insert_rows, self.insert_rows)
        tasks = [asyncio.create_task(job(server)) for server in self.servers for job in jobs]
        try:
            await self.until_replicated()
            assert await self.primary().query("CREATE TABLE trial (value bigint); SELECT 1 AS value")
            await self.crash(of_primary=True, of_leader=False)
            await self.crash(of_primary=False, of_leader=True)
            await self.crash(of_primary=True, of_leader=True)
        finally:
            for task in tasks:
                task.cancel()
                with suppress(asyncio.CancelledError):
                    await task


async def run(options: argparse.Namespace) -> int:
    require_tools(patroni="patroni")
    async with running_cluster(options.directory) as cluster:
        with ProgramRunner(cluster.directory) as programs:
            echo(f"Starting three servers with {programs.run('patroni', '--version').strip()}")
            trial = FailoverScenario(cluster, programs)
            await trial.run()
        cluster.keep_data = bool(trial.violations)
    return report_verdict(
        "patroni", sorted(trial.violations), [cluster.directory] if trial.violations else []
    )


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("e2e patroni", "Kill PostgreSQL's primary, then raftkv's leader, then both.")
    return asyncio.run(run(parser.parse_args(arguments)))


if __name__ == "__main__":
    run_main(main)
