"""Tests for reaching a peer at its new IP address while DNS still returns the old address."""

import asyncio
import socket
from typing import Any

import pytest

from raftkv.transport.tls.certificates import TlsFiles
from raftkv.transport.tls.reloading import CertificateReloader
from tests.support.logs import capture_logs
from tests.support.transport.nodes import UNREACHABLE_ADDRESS, RecordingPeer, make_envelope, running_peers
from tools.harness.certificates import HOST, ca, certificates
from tools.harness.waiting import until

NAME = "n2.peers.test"


@pytest.fixture(autouse=True)
def stale_resolver(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every name resolves to a port at which nobody listens."""

    async def resolve(resolver: object, host: str, *more: Any, **options: Any) -> list[dict[str, Any]]:
        await asyncio.sleep(0)
        return [{"hostname": host, "host": HOST, "port": 1, "family": socket.AF_INET, "proto": 0, "flags": 0}]

    monkeypatch.setattr("raftkv.base.resolver.SharedDnsResolver.resolve", resolve)


def nodes(*hosts: str) -> tuple[RecordingPeer, RecordingPeer]:
    """Create two nodes. With ``hosts``, they use TLS, and the second node's certificate names those hosts."""
    first = second = None
    if hosts:
        issued = ca().issue_node_cert(list(hosts))
        first = certificates()
        second = CertificateReloader(TlsFiles(issued.certificate, issued.key, issued.ca), "")
    return RecordingPeer("n1", {}, certificates=first), RecordingPeer(
        "n2", {"n1": UNREACHABLE_ADDRESS}, certificates=second
    )


@pytest.mark.parametrize("hosts", [(), (NAME,)])
async def test_source_address_of_incoming_link_overrides_stale_dns_result(hosts: tuple[str, ...]) -> None:
    one, two = nodes(*hosts)
    async with running_peers(one, two):
        one.move_peer("n2", f"{NAME}:{two.port}")
        await until(lambda: one.is_connected() and one.bulk_up)
        one.network.send([make_envelope("n1", "n2", 7)])
        await until(lambda: two.numbers == [7])


async def test_certificate_must_match_host_name_even_when_dns_is_bypassed() -> None:
    one, two = nodes("other.peers.test", HOST)
    with capture_logs() as lines:
        async with running_peers(one, two):
            one.move_peer("n2", f"{NAME}:{two.port}")
            await until(lambda: any("certificate is rejected" in line.get("reason", "") for line in lines))
            assert not one.is_connected()
