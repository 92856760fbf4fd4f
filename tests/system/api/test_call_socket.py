"""Tests for a real node's WebSocket API with third-party clients, TLS and client certificates."""

import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import msgspec
import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed, InvalidStatus

from raftkv import Node
from raftkv.config import Address
from raftkv.launcher import reserve_ports
from raftkv.protocol.socket_messages import SOCKET_PATH, CallResponse
from tools.harness.certificates import user_files
from tools.harness.embedded import make_client_cert_configs, make_role_body, put_json
from tools.harness.waiting import DEADLINE_S

encode = msgspec.msgpack.encode
decode = msgspec.msgpack.Decoder(list[CallResponse]).decode


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    (token := tmp_path / "root.token").write_text("0" * 64)
    (port,) = reserve_ports(1)
    (config,) = make_client_cert_configs(
        tmp_path, root_token_file=token, metrics_listen=Address("127.0.0.1", port)
    )
    async with Node(config) as started, started.client(timeout=DEADLINE_S) as client:
        await client.ready(timeout=DEADLINE_S)
        await put_json(client, "/v1/roles/app", make_role_body("app/"))
        await put_json(client, "/v1/users/alice", {"roles": ["app"]})
        yield started


def context(*, has_certificate: bool = True) -> ssl.SSLContext:
    ca, cert, key = user_files()
    tls = ssl.create_default_context(cafile=ca)
    if has_certificate:
        tls.load_cert_chain(cert, key)
    return tls


def socket_url(node: Node) -> str:
    return node.url.replace("https", "wss") + SOCKET_PATH


async def test_aiohttp_websocket_calls_use_permissions_of_client_certificate(node: Node) -> None:
    async with (
        aiohttp.ClientSession() as session,
        session.ws_connect(socket_url(node), ssl=context()) as socket,
    ):
        assert msgspec.msgpack.decode(await socket.receive_bytes()) == {"max_calls": 256}
        await socket.send_bytes(encode([(1, "PUT", "/v1/kv/app/first", {}, b"v")]))
        (declined,) = decode(await socket.receive_bytes())
        await session.put(
            f"{node.url}/v1/kv/app/first", headers=declined.headers, ssl=context(), raise_for_status=True
        )
        for key, status in (("app/k", 201), ("other", 403)):
            await socket.send_bytes(encode([(1, "PUT", f"/v1/kv/{key}", {}, b"v")]))
            assert decode(await socket.receive_bytes())[0].status == status
    assert socket.close_code == 1000


async def test_websockets_library_gets_pong_and_response_and_text_frame_is_rejected(node: Node) -> None:
    async with connect(socket_url(node), ssl=context(), proxy=None, open_timeout=DEADLINE_S) as socket:
        await socket.recv()
        await (await socket.ping())
        await socket.send(encode([(1, "GET", "/v1/kv/app/k", {}, b"")]))
        assert decode(await socket.recv(decode=False))[0].status == 404
        await socket.send("text")
        with pytest.raises(ConnectionClosed, match="must be binary"):
            await socket.recv()


async def test_websocket_without_client_certificate_gets_401_despite_token(node: Node) -> None:
    token = {"Authorization": f"Bearer {'0' * 64}"}
    tls = context(has_certificate=False)
    with pytest.raises(InvalidStatus, match="401"):
        await connect(
            socket_url(node), ssl=tls, additional_headers=token, proxy=None, open_timeout=DEADLINE_S
        )


async def test_websocket_upgrade_on_metrics_port_gets_404(node: Node) -> None:
    with pytest.raises(InvalidStatus, match="404"):
        await connect(f"ws://{node._config.metrics_listen}{SOCKET_PATH}", proxy=None, open_timeout=DEADLINE_S)
