"""Tests that with TLS, only a verified peer can stop a newly bootstrapped node with a cluster conflict."""

import asyncio
import ssl
from pathlib import Path

import aiohttp
import pytest

from raftkv import Node
from raftkv.errors import FatalNodeError
from raftkv.transport.hello import LINK_PATH
from raftkv.transport.wire.control_frames import encode_hello
from tests.support.transport.nodes import make_hello
from tools.harness.certificates import certificates, node_files, user_files
from tools.harness.embedded import make_configs
from tools.harness.waiting import DEADLINE_S


async def test_cluster_conflict_stops_node_only_if_peer_has_node_certificate(tmp_path: Path) -> None:
    ca, cert, key = node_files()
    (config,) = make_configs(tmp_path, 1, tls_cert=cert, tls_key=key, tls_ca=ca)
    anonymous = ssl.create_default_context(cafile=ca)
    user = ssl.create_default_context(cafile=ca)
    user.load_cert_chain(user_files().certificate, user_files().key)

    async def send_hello(scheme: str, context: ssl.SSLContext, sender: str) -> None:
        url = f"{scheme}://{config.peer_address}{LINK_PATH}"
        async with aiohttp.ClientSession() as session, session.ws_connect(url, ssl=context) as link:
            await link.send_bytes(encode_hello(make_hello(sender)))
            await link.receive()

    async def run_node() -> None:
        async with Node(config) as node, asyncio.timeout(DEADLINE_S):
            for scheme, context in (("http", anonymous), ("https", anonymous), ("https", user)):
                with pytest.raises(aiohttp.ClientError):
                    await send_hello(scheme, context, "stranger")
            await send_hello("https", certificates().current.outgoing, "verified")
            await node.wait()

    with pytest.raises(FatalNodeError, match="according to verified"):
        await run_node()
