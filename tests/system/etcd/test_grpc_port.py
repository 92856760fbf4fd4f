"""Tests for ``--grpc-listen``, a second client port that differs only in preferring HTTP/2."""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import pytest

from raftkv import Node
from raftkv.config import Address, Config
from raftkv.errors import FatalNodeError
from raftkv.launcher import reserve_ports
from raftkv.server.os_environment import build_api_limits
from raftkv.transport.tls.listener import MAX_HANDSHAKES
from tests.support.etcd.grpc_client import get_message_types, raises_rpc_error
from tools.harness.certificates import user_files
from tools.harness.embedded import (
    CLIENT_CERT_HINT,
    OLD_ROOT_TOKEN,
    make_client_cert_configs,
    make_configs,
    running_node,
)
from tools.harness.waiting import DEADLINE_S


def make_mtls_config(directory: Path, **more: Any) -> tuple[Config, Address]:
    address = Address("127.0.0.1", *reserve_ports(1))
    (config,) = make_client_cert_configs(directory, grpc_listen=address, **more)
    return config, address


@asynccontextmanager
async def connect_with_alpn(
    address: Address,
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Connect and offer both HTTP/2 and HTTP/1.1 through ALPN, as a proxy does."""
    ca, cert, key = user_files()
    context = ssl.create_default_context(cafile=ca)
    context.load_cert_chain(cert, key)
    context.set_alpn_protocols(["h2", "http/1.1"])
    reader, writer = await asyncio.open_connection(address.host, address.port, ssl=context)
    with closing(writer):
        yield reader, writer


def channel_to(address: Address, *, has_certificate: bool = True) -> grpc.Channel:
    ca, cert, key = (path.read_bytes() for path in user_files())
    identity = (key, cert) if has_certificate else ()
    return grpc.secure_channel(str(address), grpc.ssl_channel_credentials(ca, *identity))


def read_key(channel: grpc.Channel, token: str = "") -> bytes:
    path, request, response = get_message_types("Range")
    call = channel.unary_unary(path, request.SerializeToString, response.FromString)
    return bytes(call(request(key=b"k"), timeout=DEADLINE_S, metadata=[("token", token)]).kvs[0].value)


async def test_alpn_selects_http1_on_client_port_and_http2_on_grpc_port(tmp_path: Path) -> None:
    config, address = make_mtls_config(tmp_path)
    async with running_node(config):
        for port, expected in ((config.listen, "http/1.1"), (address, "h2")):
            async with connect_with_alpn(port) as (_, writer):
                assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == expected


async def test_grpc_port_requires_client_certificate_and_valid_token(tmp_path: Path) -> None:
    (file := tmp_path / "root.token").write_text(OLD_ROOT_TOKEN)
    config, address = make_mtls_config(tmp_path, root_token_file=file)
    async with running_node(config):
        with (
            channel_to(address, has_certificate=False) as stranger,
            raises_rpc_error("UNAUTHENTICATED", CLIENT_CERT_HINT),
        ):
            await asyncio.to_thread(read_key, stranger, OLD_ROOT_TOKEN)
        with channel_to(address) as known:
            with raises_rpc_error("UNAUTHENTICATED", "invalid auth token"):
                await asyncio.to_thread(read_key, known, "wrong")
            assert await asyncio.to_thread(read_key, known, OLD_ROOT_TOKEN) == b"v"


async def test_client_and_grpc_ports_share_connection_limit(tmp_path: Path) -> None:
    config, address = make_mtls_config(tmp_path, max_connections=1)
    async with Node(config) as node, AsyncExitStack() as stack:
        await node.barrier()
        reader, writer = await stack.enter_async_context(connect_with_alpn(config.listen))
        writer.write(b"GET /v1/watch?prefix=k HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert b" 200 " in await reader.readline()
        reader, writer = await stack.enter_async_context(connect_with_alpn(address))
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        assert b"--max-connections" in await reader.read()


async def test_shutdown_closes_grpc_port_and_its_streams(tmp_path: Path) -> None:
    config, address = make_mtls_config(tmp_path)
    path, request, response = get_message_types("Watch")
    with channel_to(address) as channel:
        async with running_node(config):
            call = channel.stream_stream(path, request.SerializeToString, response.FromString)
            watch = call(iter([request(create_request={"key": b"k"})]), timeout=DEADLINE_S)
            assert (await asyncio.to_thread(next, watch)).created
        with raises_rpc_error("UNAVAILABLE", "etcdserver: "):
            await asyncio.to_thread(next, watch)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((address.host, address.port))


def test_grpc_port_reserves_file_descriptors_for_tls_handshakes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("resource.getrlimit", lambda kind: (4096, 4096))
    config, _ = make_mtls_config(tmp_path, max_connections=4096)
    without = build_api_limits(replace(config, grpc_listen=None)).max_connections
    assert build_api_limits(config).max_connections == without - MAX_HANDSHAKES


async def test_startup_fails_if_grpc_address_is_in_use(tmp_path: Path) -> None:
    (config,) = make_configs(tmp_path, 1)
    with pytest.raises(FatalNodeError, match="another address with --grpc-listen"):
        async with Node(replace(config, grpc_listen=config.listen)):
            pass


def test_grpc_listen_without_etcd_extra_fails_with_install_hint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.config.find_spec", lambda name: None)
    with pytest.raises(FatalNodeError, match=r"pip install '\.\[etcd\]'"):
        make_mtls_config(tmp_path)
