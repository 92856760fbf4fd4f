"""Tests for slow and hanging DNS lookups, in virtual time."""

import asyncio
import socket
from pathlib import Path
from typing import Any

import pytest

from raftkv.base.resolver import CACHE_TTL_S, SharedDnsResolver
from raftkv.config import Address, Config
from raftkv.consensus.types import NodeId
from raftkv.server.bootstrap.discovery import _warm_dns_cache, open_http_discovery
from raftkv.transport.peers import PeerRoute
from raftkv.transport.port import send_archive_request


class FakeDns:
    """Names that aren't in ``delays_s`` hang. If ``ip`` is empty, the others don't exist."""

    def __init__(self) -> None:
        self.delays_s = {"fast": 0.01, "slow": 10.0}
        self.ip = "10.0.0.1"
        self.queries: list[str] = []

    def start_lookup(self, host: str, port: int, **_: int) -> asyncio.Future[list[Any]]:
        self.queries.append(host)
        return asyncio.create_task(self._respond(host, port)) if host in self.delays_s else asyncio.Future()

    async def _respond(self, host: str, port: int) -> list[Any]:
        await asyncio.sleep(self.delays_s[host])
        if not self.ip:
            raise socket.gaierror(socket.EAI_NONAME, "unknown name")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (self.ip, port))]


@pytest.fixture(autouse=True)
def dns(monkeypatch: pytest.MonkeyPatch) -> FakeDns:
    fake = FakeDns()
    monkeypatch.setattr("raftkv.base.resolver.start_lookup", fake.start_lookup)
    return fake


async def resolve(host: str) -> str | None:
    try:
        async with asyncio.timeout(2):
            return (await SharedDnsResolver().resolve(host, 80))[0]["host"]
    except OSError:
        return None


async def test_retries_share_hanging_dns_lookup(dns: FakeDns) -> None:
    for _ in range(10):
        assert await resolve("dead") is None
    assert await resolve("fast") == dns.ip
    assert dns.queries == ["dead", "fast"]


async def test_retry_uses_result_of_dns_lookup_that_finished_after_caller_timed_out(
    dns: FakeDns, caplog: pytest.LogCaptureFixture
) -> None:
    assert await resolve("slow") is None
    await asyncio.sleep(60)
    assert await resolve("slow") == dns.ip
    await asyncio.sleep(60)
    assert caplog.messages == ["DNS lookup of slow is slow: check the name servers"]


async def test_fast_lookup_overrides_cached_address(dns: FakeDns) -> None:
    await resolve("fast")
    dns.ip = "10.0.0.2"
    assert await resolve("fast") == "10.0.0.2"


async def test_cached_address_is_used_for_hanging_lookup_until_ttl_expires(dns: FakeDns) -> None:
    await resolve("fast")
    dns.delays_s.clear()
    assert await resolve("fast") == dns.ip
    await asyncio.sleep(CACHE_TTL_S)
    assert await resolve("fast") is None


async def test_failed_lookup_clears_cached_address(dns: FakeDns) -> None:
    await resolve("fast")
    dns.ip = ""
    assert await resolve("fast") is None
    dns.delays_s.clear()
    assert await resolve("fast") is None


async def test_peer_request_reports_hanging_lookup_as_dns_failure() -> None:
    with pytest.raises(OSError, match="DNS lookup of dead failed: no response"):
        await send_archive_request(PeerRoute("dead:80"), b"", None)


async def test_dns_cache_warmup_waits_only_for_first_resolved_address(dns: FakeDns) -> None:
    async with asyncio.timeout(11):
        await _warm_dns_cache(["http://dead", "http://invalid:port", "http://slow"])
    assert await resolve("slow") == dns.ip
    await asyncio.sleep(60)


async def test_restore_discovery_waits_until_hostname_of_another_member_is_resolved(
    dns: FakeDns, tmp_path: Path
) -> None:
    cluster = {NodeId(host): Address(host, 80) for host in ("fast", "dead", "slow")}
    local_id = NodeId("fast")
    config = Config(
        local_id, tmp_path, Address("fast", 81), cluster[local_id], cluster=cluster, restore_from="/backup"
    )
    async with open_http_discovery(config):
        assert await resolve("slow") == dns.ip
    await asyncio.sleep(60)
