"""Tests for proxies configured in the environment, including endpoints with a path prefix."""

import asyncio
import os
import ssl
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from raftkv import AsyncClient, Client, Unreachable
from raftkv.cli.admin.certificates import CertificateAuthority
from raftkv.client.http.connections.proxies import find_proxy
from raftkv.client.http.transport import RequestNotSent
from raftkv.client.requests import Request
from tests.support.client.raw_server import serve_raw_bytes
from tests.support.client.transports import FetchFunction
from tools.harness.waiting import DEADLINE_S

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
CREDENTIALS = b"\r\nProxy-Authorization: Basic bWU6c0BjcmV0\r\n"  # me:s@cret


@pytest.fixture(autouse=True)
def _no_proxies(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [variable for variable in os.environ if variable.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@pytest.mark.parametrize(
    ("no_proxy", "direct", "proxied"),
    [
        ("", "localhost:1 a.localhost 127.0.0.2 [::1]:1 0.0.0.0", "a 10.0.0.1 notlocalhost"),
        ("*", "a 10.0.0.1", ""),
        ("Example.com, .svc", "example.com a.EXAMPLE.com. n1.svc:1", "badexample.com example.com.org"),
        ("*.svc,a:8001,b:80", "n1.svc a:8001 b", "a:8002 a"),
        ("10.0.0.0/8,192.168.0.1,0.1", "10.1.2.3:1 192.168.0.1", "11.0.0.1 192.168.0.11"),
        (
            "fd00::/8,2001:db8::1,[2001:db8::2]:1",
            "[fd00::7] [2001:db8::1]:5 [2001:db8::2]:1",
            "[2001:db8::2]:2",
        ),
    ],
)
def test_proxy_is_bypassed_only_for_loopback_hosts_and_hosts_in_no_proxy(
    monkeypatch: pytest.MonkeyPatch, no_proxy: str, direct: str, proxied: str
) -> None:
    monkeypatch.setenv("HTTP_PROXY", "proxy:3128")
    monkeypatch.setenv("NO_PROXY", no_proxy)
    hosts = [*direct.split(), *proxied.split()]
    assert [host for host in hosts if find_proxy(f"http://{host}")] == proxied.split()


def test_proxy_variable_is_per_scheme_and_uppercase_http_proxy_is_ignored_under_cgi(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("HTTP_PROXY", "upper:1")
    assert (find_proxy("http://a"), find_proxy("https://a")) == (("http://upper:1", {}), None)
    monkeypatch.setenv("REQUEST_METHOD", "GET")
    assert find_proxy("http://a") is None
    monkeypatch.setenv("http_proxy", "http://lower:1/")
    assert find_proxy("http://a") == ("http://lower:1", {})


@pytest.mark.parametrize("setting", ["socks5://me:secret@a:1", "http://me:secret/@a", "http://secret:1/@a"])
async def test_unusable_proxy_setting_fails_request_without_leaking_password(
    exchange: FetchFunction, monkeypatch: pytest.MonkeyPatch, setting: str
) -> None:
    monkeypatch.setenv("HTTP_PROXY", setting)
    with pytest.raises(RequestNotSent, match="HTTP_PROXY can't be used") as raised:
        await exchange(Request("GET", "/"), "http://node.test:1", DEADLINE_S)
    assert "secret" not in str(raised.value)


async def test_http_request_reaches_proxy_with_absolute_url_and_credentials(
    exchange: FetchFunction, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serve_raw_bytes(OK) as (url, heads):
        monkeypatch.setenv("HTTP_PROXY", url.replace("//", "//me:s%40cret@"))
        request = Request("GET", "/any/a/../%FF", (("x", "/"),))
        assert (await exchange(request, "http://node.test:8001/kv", DEADLINE_S))[2] == b"ok"
    assert heads[0].startswith(b"GET http://node.test:8001/kv/any/a/%2E%2E/%FF?x=%2F HTTP/1.1\r\n")
    assert b"\r\nHost: node.test:8001\r\n" in heads[0]
    assert CREDENTIALS in heads[0]


@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_connection_error_names_proxy_without_credentials(
    exchange: FetchFunction, monkeypatch: pytest.MonkeyPatch, scheme: str
) -> None:
    monkeypatch.setenv(f"{scheme}_proxy", "me:secret@127.0.0.1:1")
    with pytest.raises(RequestNotSent, match=r"^through the proxy http://127.0.0.1:1: connection refused$"):
        await exchange(Request("GET", "/"), f"{scheme}://node.test:1", DEADLINE_S)


async def test_rejected_tunnel_raises_request_not_sent(
    exchange: FetchFunction, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serve_raw_bytes(b"HTTP/1.1 407 Who\r\nContent-Length: 0\r\n\r\n") as (url, _):
        monkeypatch.setenv("HTTPS_PROXY", url)
        with pytest.raises(RequestNotSent, match=r"through the proxy .*407"):
            await exchange(Request("PUT", "/"), "https://node.test:1", DEADLINE_S)


@asynccontextmanager
async def tunnel(tls: ssl.SSLContext) -> AsyncGenerator[tuple[str, list[bytes]]]:
    """Run a proxy that also acts as the node behind each tunnel. Yield its URL and the request heads."""
    heads = list[bytes]()
    served = list[asyncio.Task[None] | None]()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        served.append(asyncio.current_task())
        with suppress(OSError, asyncio.IncompleteReadError):
            heads.append(await reader.readuntil(b"\r\n\r\n"))
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
            await writer.start_tls(tls)
            while True:
                heads.append(await reader.readuntil(b"\r\n\r\n"))
                writer.write(b"HTTP/1.1 200 OK\r\nRaftkv-Cluster: a\r\nContent-Length: 2\r\n\r\n{}")
        writer.transport.abort()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as listening:
        yield f"me:s%40cret@127.0.0.1:{listening.sockets[0].getsockname()[1]}", heads
        await asyncio.gather(*filter(None, served))


@pytest.mark.parametrize("kind", [Client, AsyncClient])
async def test_tls_tunnel_verifies_host_name_and_separates_proxy_and_node_credentials(
    kind: type, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async def probe(endpoint: str) -> None:
        client = kind(endpoint, ca=ca.path, token="t0ken", learn=False, timeout=DEADLINE_S)
        if isinstance(client, AsyncClient):
            async with client:
                for _ in range(2):
                    await client._executor.get_json("/v1/kv/k")
        else:
            with client:
                for _ in range(2):
                    await asyncio.to_thread(client._runner.run, client._executor.get_json("/v1/kv/k"))

    ca = CertificateAuthority(tmp_path)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*ca.issue_node_cert(["node.test"])[1:])
    async with tunnel(tls) as (url, heads):
        monkeypatch.setenv("HTTPS_PROXY", url)
        await probe("https://node.test:8001/kv")
        connect, first, _ = heads  # the tunnel was used twice
        with pytest.raises(Unreachable, match="mismatch"):
            await probe("https://other.test:8001")
    assert connect.startswith(b"CONNECT node.test:8001 ")
    assert first.startswith(b"GET /kv/v1/kv/k")
    assert b"\r\nHost: node.test:8001\r\n" in first
    assert [(CREDENTIALS in head, b"t0ken" in head) for head in (connect, first)] == [
        (True, False),
        (False, True),
    ]
