"""Tests for ``GroupConnectionPool`` with aiohttp and real sockets."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import closing
from math import inf
from pathlib import Path

import pytest

from raftkv.cli.admin.certificates import CertificateAuthority
from raftkv.client.http.connections.proxies import Proxy
from raftkv.client.http.transport import NoResponse, RequestNotSent
from raftkv.database.sharding.locator import ForwardedRequest
from raftkv.errors import NoQuorum
from raftkv.server.sharding.group_connections import GroupConnectionPool
from raftkv.server.sharding.group_transport import HttpGroupTransport
from raftkv.transport.tls.trust import CaBundle
from tests.support.server.other_group import GET, LOCAL_GROUP, PUT, REMOTE_GROUP, FakeGroupNode
from tests.support.virtual_time import deadline_after
from tools.harness.certificates import HOST, ca, certificates
from tools.harness.waiting import DEADLINE_S, until


@pytest.fixture
async def node() -> AsyncIterator[FakeGroupNode]:
    async with FakeGroupNode().listening() as node:
        yield node


@pytest.fixture
async def connections() -> AsyncIterator[GroupConnectionPool]:
    """A pool that trusts the system's CAs."""
    connections = GroupConnectionPool(None, 8)
    yield connections
    await connections.close()


async def fetch_body(
    connections: GroupConnectionPool, node: FakeGroupNode, request: ForwardedRequest
) -> bytes:
    with closing(await connections.send_request(node.url, request, DEADLINE_S)) as response:
        return await response.read()


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
async def test_forwarded_write_is_not_retried_after_connection_breaks(
    connections: GroupConnectionPool, node: FakeGroupNode, method: str
) -> None:
    """aiohttp would retry it by default. The write must not reuse a read's idle connection either."""
    await fetch_body(connections, node, GET)
    node.status = 0
    with pytest.raises(NoResponse):
        await fetch_body(connections, node, PUT._replace(method=method))
    assert (len(node.received_requests), len(node.writers)) == (2, 2)


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
async def test_forwarded_write_is_not_retried_after_reused_connection_breaks(
    node: FakeGroupNode, method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.server.sharding.group_connections._NON_IDEMPOTENT_MAX_IDLE_S", DEADLINE_S)
    connections = GroupConnectionPool(None, 8)
    await fetch_body(connections, node, PUT)
    node.status = 0
    with pytest.raises(NoResponse):
        await fetch_body(connections, node, PUT._replace(method=method))
    await connections.close()
    assert (len(node.received_requests), len(node.writers)) == (2, 1)


async def test_idle_connection_of_write_is_closed_before_that_of_earlier_read(
    connections: GroupConnectionPool, node: FakeGroupNode
) -> None:
    await fetch_body(connections, node, GET)
    await fetch_body(connections, node, PUT)
    of_read, of_write = node.writers
    await until(of_write.is_closing)
    assert not of_read.is_closing()


async def test_pool_keeps_at_most_quarter_of_its_connections_idle(
    connections: GroupConnectionPool, node: FakeGroupNode
) -> None:
    # Each response is incomplete, and so keeps its connection, until all are open.
    responses = [
        await connections.send_request(node.url, GET._replace(path="/watch"), DEADLINE_S) for _ in range(8)
    ]
    for writer in node.writers:
        writer.write(b"0\r\n\r\n")
    for response in responses:
        with closing(response):
            await response.read()
    await until(lambda: all(writer.is_closing() for writer in node.writers[2:]))


async def test_pool_ignores_environment_proxy_settings(
    connections: GroupConnectionPool, node: FakeGroupNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Local addresses never have a proxy, so the test must replace the function that finds it."""
    async with FakeGroupNode().listening() as proxy:
        monkeypatch.setattr(
            "raftkv.client.http.transports.aiohttp_transport.find_proxy", lambda _: Proxy(proxy.url, {})
        )
        await fetch_body(connections, node, GET)
    assert (len(node.received_requests), proxy.received_requests) == (1, [])


async def test_pool_rejects_node_with_untrusted_certificate(
    connections: GroupConnectionPool, tmp_path: Path
) -> None:
    issued = CertificateAuthority(tmp_path).issue_node_cert(["127.0.0.1"])
    incoming = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    incoming.load_cert_chain(issued.certificate, issued.key)
    outgoing = ssl.create_default_context(cafile=issued.ca)
    trusting = GroupConnectionPool(lambda: outgoing, 4)
    async with FakeGroupNode().listening(incoming) as node:
        assert await fetch_body(trusting, node, GET) == b"\x07"
        await trusting.close()
        with pytest.raises(RequestNotSent, match="certificate is rejected") as rejected:
            await fetch_body(connections, node, PUT)
    assert "--ca" not in str(rejected.value), "that option is for clients"


@pytest.mark.parametrize("reason", ["it expires", "a CA is removed"])
async def test_request_fails_with_transport_error_when_its_connection_loses_trust(reason: str) -> None:
    """``HttpGroupTransport`` tries the next node after such an error, and after no other."""
    contexts = certificates().current
    connections = GroupConnectionPool(lambda: contexts.outgoing, 4)
    async with FakeGroupNode(hangs=True).listening(contexts.client_port) as node:
        request = asyncio.create_task(fetch_body(connections, node, GET))
        await until(lambda: node.received_requests)
        if reason == "it expires":
            contexts.outgoing.trust_tracker.close_expired(inf)
        else:
            contexts.outgoing.trust_tracker.set_trusted_cas(CaBundle(frozenset(), ()))
        node.writers[0].write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        with pytest.raises(NoResponse):
            await request
        with pytest.raises((RequestNotSent, NoResponse)):
            await fetch_body(connections, node, GET)
        await connections.close()


async def test_proxy_without_node_certificate_is_reported_as_such(monkeypatch: pytest.MonkeyPatch) -> None:
    outgoing = certificates().current.outgoing
    transport = HttpGroupTransport(lambda: outgoing, lambda: (), 16)
    transport.get_local_identity = lambda: LOCAL_GROUP
    monkeypatch.setattr("raftkv.cli.admin.certificates.NODE_URI", "urn:another")
    issued = ca().issue_node_cert(["proxy", HOST])
    incoming = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    incoming.load_cert_chain(issued.certificate, issued.key)
    async with FakeGroupNode().listening(incoming) as proxy:
        with pytest.raises(NoQuorum, match=r"the certificate of 'proxy' isn't a node's: no urn:raftkv:node$"):
            await transport.send([proxy.url], REMOTE_GROUP, GET, deadline_after(1000 * DEADLINE_S))
        await transport.close()
