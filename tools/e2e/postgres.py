"""Helpers to locate the PostgreSQL binaries and run a server."""

import os
import shutil
import signal
from pathlib import Path

from raftkv.launcher import reserve_ports
from tools.bench.common.harness import RunError
from tools.e2e.programs import Program, ProgramRunner
from tools.harness.waiting import DEADLINE_S, block_until

# PostgreSQL refuses to run as root.
ACCOUNT = {"user": "postgres", "group": "postgres", "extra_groups": []} if os.getuid() == 0 else {}


def postgres_directory() -> Path:
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if initdb is None:
        raise RunError("PostgreSQL isn't installed. Debian, Ubuntu: apt install postgresql")
    return Path(initdb).resolve().parent


class Postgres:
    """A new PostgreSQL server with default settings, stopped when ``programs`` closes."""

    def __init__(self, programs: ProgramRunner) -> None:
        self._programs = programs
        self._bin = postgres_directory()
        self.port = reserve_ports(1)[0]
        (data := programs.directory / "postgres").mkdir()
        if ACCOUNT:
            programs.directory.chmod(0o755)
            shutil.chown(data, "postgres")
        initdb = self._start("initdb", "--no-sync", "--auth=trust", "--username=postgres")
        assert initdb.process.wait(DEADLINE_S) == 0, initdb.output()
        self.start()

    def start(self) -> None:
        (self._programs.directory / "postgres.log").unlink(missing_ok=True)
        self._server = self._start(
            "postgres", "-h", "127.0.0.1", "-p", str(self.port), "-k", "", "--lc-messages=C"
        )
        self._programs.callback(self.stop)
        block_until(lambda: "ready to accept connections" in self._server.output(), "PostgreSQL")

    def stop(self) -> None:
        self._server.process.send_signal(signal.SIGINT)
        self._server.process.wait(DEADLINE_S)

    def query(self, sql: str) -> str:
        url = f"postgresql://postgres@127.0.0.1:{self.port}/postgres"
        return self._programs.run(str(self._bin / "psql"), "-XAtqc", sql, url)

    def _start(self, name: str, *options: str) -> Program:
        return self._programs.start(name, str(self._bin / name), "-D", "postgres", *options, **ACCOUNT)
