"""Tests for peer links on real sockets: socket options, process death, DNS changes and uvloop."""

import asyncio
import gc
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import uvloop

from raftkv.consensus.messages import Propose
from raftkv.consensus.types import NodeId
from raftkv.errors import FatalNodeError
from raftkv.transport.wire.codec import encode_envelopes
from tests.support.transport.nodes import (
    FAST_RETRY_LIMITS,
    UNREACHABLE_ADDRESS,
    RecordingPeer,
    encode_websocket_frame,
    make_advertising_peer,
    make_envelope,
    make_peer_pair,
    perform_handshake,
    raw_link,
    running_peers,
    write_raw,
)
from tools.harness.waiting import DEADLINE_S, until

N1 = NodeId("n1")
N2 = NodeId("n2")


@asynccontextmanager
async def peer_process(node: RecordingPeer) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run n2 in a subprocess, linked with ``node`` in both directions."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        _PEER_PROGRAM,
        node.address,
        cwd=Path(__file__).parents[3],
        stdout=subprocess.PIPE,
    )
    try:
        assert process.stdout is not None
        node.move_peer(N2, f"127.0.0.1:{int(await process.stdout.readline())}")
        await until(node.is_connected)
        yield process
    finally:
        with suppress(ProcessLookupError):  # the test may have killed it
            process.kill()
        await process.communicate()


_PEER_PROGRAM = """
import asyncio, sys
from tests.support.transport.nodes import RecordingPeer
async def main():
    node = RecordingPeer("n2", {"n1": sys.argv[1]})
    await node.network.start()
    print(node.port, flush=True)
    await asyncio.Event().wait()
asyncio.run(main())
"""


async def test_killed_peer_is_detected_without_waiting_for_ping_timeout() -> None:
    """After SIGKILL, the kernel closes the peer's connections."""
    node = RecordingPeer(
        "n1", {"n2": UNREACHABLE_ADDRESS}, limits=replace(FAST_RETRY_LIMITS, ping_interval_ms=3_600_000)
    )
    async with running_peers(node), peer_process(node) as process:
        # On a busy machine, the first connection attempt may have timed out.
        node.lost_peers.clear()
        node.link_changes.clear()
        process.kill()
        await until(
            lambda: ("n2", "in", False) in node.link_changes and ("n2", "out", False) in node.link_changes
        )
        assert node.lost_peers == [N2]


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="Linux only")
async def test_link_sockets_set_tcp_nodelay_and_tcp_user_timeout() -> None:
    one, two = make_peer_pair(limits=replace(FAST_RETRY_LIMITS, ping_interval_ms=1_234_000))
    async with running_peers(one, two):
        await until(lambda: one.is_connected() and two.is_connected())
        session = one.network._outgoing_links[N2]._main_client
        assert session is not None
        (response,) = session._upgrade_responses
        assert response.connection is not None
        assert response.connection.transport is not None
        outgoing = response.connection.transport.get_extra_info("socket")
        incoming = one.network._listener._main_links[N2].socket.get_extra_info("socket")
        for end in (outgoing, incoming):
            assert end.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 2_468_000
            assert end.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


async def test_startup_fails_if_peer_port_is_in_use() -> None:
    one = RecordingPeer("n1", {})
    async with running_peers(one):
        other = RecordingPeer("n2", {}, port=one.port)
        with pytest.raises(FatalNodeError, match=f"127.0.0.1:{one.port}") as caught:
            await other.network.start()
        assert caught.value.exit_code == 73
        assert "\n" not in str(caught.value)
        await other.network.close()


async def test_network_close_leaks_no_tasks_or_connections() -> None:
    before = asyncio.all_tasks()
    one, two = make_peer_pair()
    async with running_peers(one, two):
        await until(lambda: one.is_connected() and two.is_connected())
    await one.network.close()  # closing twice is harmless
    assert asyncio.all_tasks() == before
    gc.collect()  # an unclosed connection would warn, and a warning is an error here


async def test_peer_host_name_is_resolved_again_on_each_connection_attempt(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A restarted container has another address under the same name."""
    one = RecordingPeer("n1", {})
    two = make_advertising_peer("n2")
    resolved_ips = ["127.0.0.2"]  # nobody listens there
    lookups = []

    def look_up(host: str, port: int, *_: Any) -> list[Any]:
        lookups.append(host)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (resolved_ips[0], port))]

    async with running_peers(one, two):
        monkeypatch.setattr(socket, "getaddrinfo", look_up)

        # If n2 connected to n1, n1 would learn its address without a lookup.
        two.network.set_peers({N1: UNREACHABLE_ADDRESS})
        one.network.set_peers({N2: f"n2.example:{two.port}"})
        await until(lambda: lookups.count("n2.example") >= 2)
        assert ("n2", "out", True) not in one.link_changes
        resolved_ips[0] = "127.0.0.1"
        await until(lambda: ("n2", "out", True) in one.link_changes)


def test_frame_backlog_is_read_in_bounded_batches_under_uvloop() -> None:
    encoded_frame = encode_websocket_frame(
        encode_envelopes([make_envelope("n2", "n1", message=Propose((bytes(1_000),)))])
    )

    async def max_frames_per_iteration() -> int:
        node = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
        most = 0
        count = 20_000
        async with running_peers(node), raw_link(node) as socket, asyncio.timeout(DEADLINE_S):
            await perform_handshake(socket)
            write_raw(socket, encoded_frame * count)
            while (before := len(node.frames)) < count:
                await asyncio.sleep(0)
                most = max(most, len(node.frames) - before)
        return most

    assert uvloop.run(max_frames_per_iteration()) * len(encoded_frame) < 512 << 10
