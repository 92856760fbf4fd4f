"""Tests for nodes that use the C library's resolver, with slow and unresponsive name servers.

Each scenario runs in its own network and mount namespaces, where it replaces ``/etc/resolv.conf``.
"""

import asyncio
import errno
import os
import shutil
import socket
import struct
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from raftkv.backup.continuous.metrics import BackupMetrics
from raftkv.base.addresses import Address
from raftkv.database.sharding.locator import ForwardedRequest
from raftkv.server.sharding.group_connections import GroupConnectionPool
from raftkv.transport.acceptor import TcpAcceptor
from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster

# The PID namespace ends all nodes if a scenario is killed.
UNSHARE = ("unshare", "--map-root-user", "--net", "--mount-proc", "--pid", "--kill-child")
NAME_SERVER = "127.0.0.53"
BACKUP_METRICS = Address("::", 9180)


class NameServer(asyncio.DatagramProtocol):
    """Resolves names to 127.0.0.1 after ``delay_s``. Never responds for names that start with "dead"."""

    def __init__(self) -> None:
        self.delay_s = 0.0

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def datagram_received(self, query: bytes, sender: Any) -> None:
        name, _, rest = query[12:].partition(b"\0")
        if name[1:].startswith(b"dead"):
            return
        records = []
        if rest.startswith(b"\0\1"):  # type A
            records.append(name + struct.pack("!xHHIH4B", 1, 1, 0, 4, 127, 0, 0, 1))
        header = query[:2] + struct.pack("!5H", 0x8180, 1, len(records), 0, 0)
        response = b"".join([header, name, b"\0", rest[:4], *records])
        asyncio.get_running_loop().call_later(self.delay_s, self._transport.sendto, response, sender)


async def silent_names(cluster: ProcessCluster, _: NameServer) -> None:
    """More lookups hang than uvloop has threads. A node still reaches its peer, and stops on SIGTERM."""
    first, second = cluster.nodes
    dead = ",".join(f"x{number}=dead{number}.test:1" for number in range(5))
    for node in cluster.nodes:
        node.cluster = f"n1=n1.test:{first.peer_port},n2=n2.test:{second.peer_port},{dead}"
    first.start()
    await cluster.until_logged(first, "DNS lookup of dead", times=5)
    second.start()

    async def waits_only_for_dead_names() -> bool:
        status = await cluster.status(first)
        reasons = status["waiting_for"].values() if status else []
        return len(reasons) == 5 and all("DNS lookup of dead" in reason for reason in reasons)

    await cluster.until(waits_only_for_dead_names, "n1 reaches n2")
    await first.terminate()


async def slow_names(cluster: ProcessCluster, name_server: NameServer) -> None:
    """Lookups take 10 s. A node joins and gets a snapshot, and connections for other groups work."""
    name_server.delay_s = 10
    first, second = cluster.nodes
    first.cluster = f"n1=n1.test:{first.peer_port}"
    first.options += ("--snapshot-entries", "20", "--snapshot-margin-bytes", "0")
    second.join = f"http://dead.test:1,http://n1.test:{first.port}"
    second.options += ("--add-self", "--advertise-peer", f"n2.test:{second.peer_port}")
    first.start()
    await cluster.leader()
    for number in range(100):
        await cluster.put(first, f"key{number}", "value")
    second.start()

    connections = GroupConnectionPool(None, 4)
    request = ForwardedRequest("GET", "/livez", {}, b"", is_idempotent=False)
    # The second connection has less time than a lookup takes.
    for timeout_s in (60, 9):
        response = await connections.send_request(f"http://n1.test:{first.port}", request, timeout_s)
        response.close()
        assert response.status == 200
    await connections.close()

    await cluster.until_caught_up(second, deadline_s=120)
    await cluster.until_logged(second, "Snapshot installed")
    await cluster.until_logged(second, "DNS lookup of n1.test is slow")
    await second.terminate()


async def ipv6_wildcard(cluster: ProcessCluster, _: NameServer) -> None:
    """All ports accept both protocols. The namespace keeps them off the machine's network."""
    node = cluster.nodes[0]
    node.cluster = f"n1={node.peer_address}"
    node.options += ("--listen", f"[::]:{node.port}", "--peer-listen", f"[::]:{node.peer_port}")
    node.start()
    await cluster.leader()
    await asyncio.to_thread(Path("/proc/sys/net/ipv6/bindv6only").write_text, "1")
    BackupMetrics().start_http_server(BACKUP_METRICS)
    for host in ("127.0.0.1", "::1"):
        for port in (node.port, node.peer_port, BACKUP_METRICS.port):
            socket.create_connection((host, port)).close()


async def ipv6_wildcard_without_ipv6(_cluster: ProcessCluster, _: NameServer) -> None:
    """On a kernel without IPv6, ports at ``[::]`` still accept IPv4."""

    class Ipv4OnlySocket(socket.socket):
        def __init__(self, family: int = -1, *args: Any, **kwargs: Any) -> None:
            if family == socket.AF_INET6:
                raise OSError(errno.EAFNOSUPPORT, os.strerror(errno.EAFNOSUPPORT))
            super().__init__(family, *args, **kwargs)

    acceptor = TcpAcceptor(asyncio.Protocol)
    with patch("socket.socket", Ipv4OnlySocket):
        await acceptor.open("::", 0)
        BackupMetrics().start_http_server(BACKUP_METRICS)
    for port in (acceptor.port, BACKUP_METRICS.port):
        socket.create_connection(("127.0.0.1", port)).close()
    await acceptor.close()


@pytest.mark.parametrize(
    "scenario",
    [
        silent_names,
        pytest.param(slow_names, marks=pytest.mark.deep),
        ipv6_wildcard,
        ipv6_wildcard_without_ipv6,
    ],
)
def test_nodes_are_reachable_with_hung_dns_slow_dns_or_ipv6_wildcard(
    scenario: Callable[..., object], tmp_path: Path
) -> None:
    setup = 'ip link set lo up && mount --bind "$0" /etc/resolv.conf && exec "$@"'
    settings = tmp_path / "resolv.conf"
    settings.write_text(f"nameserver {NAME_SERVER}\noptions timeout:30 attempts:5\n")
    isolated = [*UNSHARE, "sh", "-c", setup, str(settings)]
    if not shutil.which("unshare") or subprocess.run([*isolated, "true"], check=False).returncode:
        pytest.skip("needs unshare, ip, and permission to create namespaces")
    if scenario is ipv6_wildcard and not Path("/proc/net/if_inet6").exists():
        pytest.skip("needs IPv6")
    subprocess.run(
        [*isolated, sys.executable, "-m", __name__, scenario.__name__, str(tmp_path)],
        cwd=Path(__file__).parents[3],
        env={name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")},
        check=True,
    )


async def run_scenario(name: str, directory: Path) -> None:
    HarnessNode.is_forked = False
    loop = asyncio.get_running_loop()
    transport, name_server = await loop.create_datagram_endpoint(NameServer, (NAME_SERVER, 53))
    async with launch_cluster(directory, 2, start=False) as cluster:
        await globals()[name](cluster, name_server)
    transport.close()


if __name__ == "__main__":
    asyncio.run(run_scenario(sys.argv[1], Path(sys.argv[2])))
