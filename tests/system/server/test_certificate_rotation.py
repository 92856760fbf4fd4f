"""Tests for certificate rotation and expiry while nodes and clients are running."""

import asyncio
import dataclasses
import socket
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest

from raftkv import AsyncClient, Node
from raftkv.base.certificate_names import get_common_name
from raftkv.config import Config
from raftkv.errors import ChangeRefused, FatalNodeError
from raftkv.server.host.secrets import NodeSecrets
from raftkv.transport.tls.certificates import TlsFiles
from tests.support.logs import capture_logs
from tools.harness.certificates import DAY_S, HOST, MinimalCertificate, install_certificates
from tools.harness.embedded import add_group_and_rebalance, get_secrets, make_configs, running_node
from tools.harness.waiting import DEADLINE_S, until

READ = b"GET /v1/kv/k HTTP/1.1\r\nHost: localhost\r\n\r\n"
WATCH = b"GET /v1/watch?prefix=k HTTP/1.1\r\nHost: localhost\r\n\r\n"


@pytest.fixture(autouse=True)
def _fast_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.base.secret_files._POLL_INTERVAL_S", 0.01)


def make_tls_configs(directory: Path, files: TlsFiles, size: int = 1, **more: Any) -> list[Config]:
    tls = {"tls_cert": files.certificate, "tls_key": files.key, "tls_ca": files.ca}
    return make_configs(directory, size, client_cert_auth=True, **tls, **more)


def make_client_context(files: TlsFiles) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(files.ca)
    context.load_cert_chain(files.certificate, files.key)
    return context


@asynccontextmanager
async def open_served_connection(
    port: int, files: TlsFiles, request: bytes
) -> AsyncIterator[asyncio.StreamReader]:
    """Send ``request``, check that it succeeds, and keep the connection open."""
    reader, writer = await asyncio.open_connection(HOST, port, ssl=make_client_context(files))
    try:
        writer.write(request)
        assert (await reader.readline()).startswith(b"HTTP/1.1 200")
        yield reader
    finally:
        writer.transport.abort()


async def replace(
    node: Node, directory: Path, chain: list[MinimalCertificate], cas: list[MinimalCertificate]
) -> None:
    certificates = get_secrets(node).certificates
    assert certificates is not None
    before = certificates.current
    install_certificates(directory, chain, cas)
    await until(lambda: certificates.current is not before)


@pytest.mark.parametrize("reason", ["it expires", "its CA expires", "its CA is removed"])
async def test_connections_close_when_client_certificate_expires_or_loses_trust(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reason: str
) -> None:
    short = (-DAY_S, DAY_S)
    long = (-DAY_S, 90 * DAY_S)
    ca = MinimalCertificate("ca")
    users_ca = MinimalCertificate("users ca", None, short if reason == "its CA expires" else long)
    node_cert = MinimalCertificate("node", ca)
    user = install_certificates(
        tmp_path / "u", [MinimalCertificate("u", users_ca, short if reason == "it expires" else long)], [ca]
    )
    (config,) = make_tls_configs(
        tmp_path, install_certificates(tmp_path / "node", [node_cert], [ca, users_ca]), keep_alive_s=3600
    )
    async with (
        running_node(config) as node,
        open_served_connection(config.listen.port, user, READ) as idle,
        open_served_connection(config.listen.port, user, WATCH) as watch,
    ):
        with capture_logs() as lines:
            await replace(
                node,
                tmp_path / "node",
                [MinimalCertificate("node", ca)],
                [MinimalCertificate("a ca"), users_ca, ca],
            )
        assert [line["event"] for line in lines if "Closed" in line["event"]] == [], "nothing was removed"
        if reason == "its CA is removed":
            await replace(node, tmp_path / "node", [node_cert], [ca])
        else:
            later = SimpleNamespace(time=lambda: time.time() + 2 * DAY_S)
            monkeypatch.setattr("raftkv.transport.tls.reloading.time", later)
        await idle.read()  # until it is closed
        await watch.read()


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_tls_session_is_not_resumed_with_expired_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: ssl.TLSVersion
) -> None:
    ca = MinimalCertificate("ca")
    context = make_client_context(
        install_certificates(tmp_path / "u", [MinimalCertificate("u", ca, (-DAY_S, DAY_S))], [ca])
    )
    context.maximum_version = version
    (config,) = make_tls_configs(
        tmp_path, install_certificates(tmp_path / "node", [MinimalCertificate("node", ca)], [ca])
    )

    def read(session: ssl.SSLSession | None) -> tuple[bytes, ssl.SSLSession | None]:
        with (
            socket.create_connection((HOST, config.listen.port), DEADLINE_S) as plain,
            context.wrap_socket(plain, server_hostname=HOST, session=session) as connection,
        ):
            connection.sendall(READ)
            return connection.recv(12), connection.session

    async with running_node(config):
        response, session = await asyncio.to_thread(read, None)
        assert response == b"HTTP/1.1 200"
        assert session is not None
        assert not session.has_ticket
        later = SimpleNamespace(time=lambda: time.time() + 2 * DAY_S)
        monkeypatch.setattr("raftkv.transport.tls.trust.time", later)
        with suppress(OSError):
            assert (await asyncio.to_thread(read, session))[0] == b""


@pytest.mark.deep
async def test_ca_rotation_keeps_cluster_writable_and_disconnects_node_with_old_certificate(
    tmp_path: Path,
) -> None:
    old_ca = MinimalCertificate("old ca")
    new_ca = MinimalCertificate("new ca")
    old = MinimalCertificate("node", old_ca)
    new = MinimalCertificate("node", new_ca)
    shared = install_certificates(tmp_path / "shared", [old], [old_ca])
    lost = install_certificates(tmp_path / "lost", [old], [old_ca, new_ca])
    *members, last = make_tls_configs(tmp_path, shared, 3)
    last = dataclasses.replace(last, tls_cert=lost.certificate, tls_key=lost.key, tls_ca=lost.ca)
    async with asyncio.timeout(DEADLINE_S), AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(Node(config)) for config in (*members, last)]
        client = await stack.enter_async_context(nodes[0].client(learn=False, timeout=DEADLINE_S))
        await client.ready(timeout=DEADLINE_S)

        def links(node: Node) -> list[bool]:
            return [link["connected"] for link in node.status().get("links", {}).values()]

        await until(lambda: all(links(node) == [True, True] for node in nodes))
        for chain, cas in (([old], [old_ca, new_ca]), ([new], [old_ca, new_ca]), ([new], [new_ca])):
            await replace(nodes[0], tmp_path / "shared", chain, cas)
            await client.put("k", "v")
        await until(lambda: links(nodes[2]) == [False, False])
        await client.put("k", "v")


async def test_client_keeps_old_certificate_until_node_accepts_replacement(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client must switch even though its connection is never idle for long."""
    monkeypatch.setattr("raftkv.client.http.session._CERT_FALLBACK_S", 0)
    ca = MinimalCertificate("ca")
    new_ca = MinimalCertificate("new ca")
    node_cert = MinimalCertificate("node", ca)
    user = install_certificates(tmp_path / "u", [MinimalCertificate("old", ca)], [ca])
    (config,) = make_tls_configs(tmp_path, install_certificates(tmp_path / "node", [node_cert], [ca]))
    tls = {"ca": user.ca, "cert": user.certificate, "key": user.key}
    async with (
        running_node(config) as node,
        AsyncClient(node.url, learn=False, timeout=DEADLINE_S, **tls) as client,
    ):

        async def names() -> list[str]:
            await client.put("k", "v")
            certificates = get_secrets(node).certificates
            assert certificates is not None
            newest = list(certificates.current.client_port.trust_tracker._connections)[-1:]
            return [get_common_name(transport.get_extra_info("peercert")) for transport in newest]

        assert await names() == ["old"]
        for early in (
            MinimalCertificate("early", ca, (DAY_S, 2 * DAY_S)),
            MinimalCertificate("foreign", new_ca),
        ):
            install_certificates(tmp_path / "u", [early], [ca])
            assert await names() == ["old"]
        install_certificates(tmp_path / "u", [MinimalCertificate("new", ca)], [ca])
        assert await names() == ["new"]


async def test_sharding_succeeds_while_certificate_file_on_disk_is_not_yet_valid(tmp_path: Path) -> None:
    """The node must present its loaded certificate to other groups, not the file on disk."""
    ca = MinimalCertificate("ca")
    (config,) = make_tls_configs(
        tmp_path / "a", install_certificates(tmp_path / "first", [MinimalCertificate("node", ca)], [ca])
    )
    (other,) = make_tls_configs(
        tmp_path / "b", install_certificates(tmp_path / "second", [MinimalCertificate("node", ca)], [ca])
    )
    async with (
        Node(config) as home,
        Node(other) as node,
        home.client(learn=False, timeout=DEADLINE_S) as client,
    ):
        await client.ready(timeout=DEADLINE_S)
        install_certificates(tmp_path / "first", [MinimalCertificate("node", ca, (DAY_S, 2 * DAY_S))], [ca])
        await add_group_and_rebalance(node, client)


@pytest.mark.parametrize("uncovered", ["g1", "g2"])
async def test_group_is_not_added_if_certificate_does_not_cover_advertised_url(
    tmp_path: Path, uncovered: str
) -> None:
    """The URL in the request is covered."""
    ca = MinimalCertificate("ca")
    files = install_certificates(tmp_path / "node", [MinimalCertificate("node", ca)], [ca])
    configs = {name: make_tls_configs(tmp_path / name, files)[0] for name in ("g1", "g2")}
    urls = {name: config.client_url for name, config in configs.items()}
    advertised_url = urls[uncovered].replace(HOST, "localhost")
    configs[uncovered] = dataclasses.replace(configs[uncovered], advertise=advertised_url)
    tls = {"ca": files.ca, "cert": files.certificate, "key": files.key}
    async with (
        Node(configs["g1"]) as home,
        Node(configs["g2"]) as other,
        AsyncClient(urls["g1"], learn=False, timeout=DEADLINE_S, **tls) as client,
    ):
        await home.barrier(timeout=DEADLINE_S)
        await other.barrier(timeout=DEADLINE_S)
        with pytest.raises(
            ChangeRefused, match=f"nothing was changed.* {uncovered} .*{advertised_url}.*mismatch"
        ):
            await client.shards.add_group("g2", [urls["g2"]])
        assert (await client.shards.table()).version == 0
        assert other._started_runtime.database.sharding.local_shard_state is None


@pytest.mark.parametrize(("client_name", "is_closed"), [("node", True), ("user", False)])
async def test_connection_from_another_group_ends_with_first_response_after_reload(
    tmp_path: Path, client_name: str, is_closed: bool
) -> None:
    """Otherwise, health checks would keep passing although the new certificate is rejected."""
    ca = MinimalCertificate("ca")
    client_files = install_certificates(tmp_path / "client", [MinimalCertificate(client_name, ca)], [ca])
    context = make_client_context(client_files)
    (config,) = make_tls_configs(
        tmp_path, install_certificates(tmp_path / "node", [MinimalCertificate("node", ca)], [ca])
    )
    async with running_node(config) as node, aiohttp.ClientSession(node.url) as http:

        async def response_closes_connection() -> bool:
            async with http.get("/livez", ssl=context) as response:
                await response.read()
                return response.headers.get("Connection") == "close"

        assert not await response_closes_connection()
        await replace(node, tmp_path / "node", [MinimalCertificate("node", ca)], [ca])
        assert await response_closes_connection() is is_closed
        assert not await response_closes_connection()


async def test_loading_node_certificate_waits_only_briefly_for_it_to_become_valid(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ca = MinimalCertificate("ca")
    (config,) = make_tls_configs(
        tmp_path, install_certificates(tmp_path / "node", [MinimalCertificate("node", ca, (2, DAY_S))], [ca])
    )
    assert (await NodeSecrets.load(config)).certificates is not None
    install_certificates(tmp_path / "node", [MinimalCertificate("node", ca, (DAY_S, 2 * DAY_S))], [ca])
    monkeypatch.setattr("raftkv.server.host.secrets._CERTIFICATE_RETRY_DELAY_S", 0)
    with pytest.raises(FatalNodeError, match=r"not yet valid.*\. Check this machine's clock"):
        await NodeSecrets.load(config)
