"""Helpers to run ``raftkv import`` and compare the copy with its source."""

from __future__ import annotations

import subprocess

from raftkv.launcher import PROGRAM
from tests.support.etcd.servers import Server
from tests.support.waiting import DEADLINE_S

ALL = {"key": b"\0", "range_end": b"\0"}


def revision_of(server: Server) -> int:
    return int(server.call("maintenance/status")["header"]["revision"])


def content(server: Server) -> tuple[object, ...]:
    leases = sorted(lease["ID"] for lease in server.call("lease/leases").get("leases", ()))
    ttls = [server.call("lease/timetolive", ID=lease_id)["grantedTTL"] for lease_id in leases]
    return server.hash(), leases, ttls, hash(server.send("kv/range", ALL))


def run_import(target: Server, *arguments: object) -> subprocess.CompletedProcess[str]:
    command = [*PROGRAM, "import", *map(str, arguments), "--endpoints", target.url]
    return subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
