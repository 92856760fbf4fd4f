"""Helpers to run ``raftkv import`` and compare the copy with its source."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from raftkv.launcher import PROGRAM
from tests.support.etcd.servers import GatewayClient
from tools.harness.waiting import DEADLINE_S

ALL_KEYS = {"key": b"\0", "range_end": b"\0"}


def get_revision(server: GatewayClient) -> int:
    return int(server.call("maintenance/status")["header"]["revision"])


def fingerprint_store(server: GatewayClient) -> tuple[object, ...]:
    leases = sorted(lease["ID"] for lease in server.call("lease/leases").get("leases", ()))
    ttls = [server.call("lease/timetolive", ID=lease_id)["grantedTTL"] for lease_id in leases]
    return server.hash(), leases, ttls, hash(server.send("kv/range", ALL_KEYS))


def run_import(target: GatewayClient, *arguments: object) -> subprocess.CompletedProcess[str]:
    command = [*PROGRAM, "import", *map(str, arguments), "--endpoints", target.url]
    return subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)


@contextmanager
def live_import(source: GatewayClient, endpoints: str, *options: str) -> Iterator[subprocess.Popen[str]]:
    command = [*PROGRAM, "import", "etcd", source.url, "--endpoints", endpoints, *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            assert process.stdout is not None
            line = next(text for text in process.stdout if not text.startswith("Warning: "))
            assert "Following etcd" in line, line
            yield process
        finally:
            process.kill()
