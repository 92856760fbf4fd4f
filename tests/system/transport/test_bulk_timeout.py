"""Tests that only one mechanism decides whether a bulk link has stalled."""

from __future__ import annotations

import socket

import pytest

from raftkv.consensus.types import NodeId
from raftkv.transport.wire.frames import BULK_KEEPALIVE_VERSION
from tests.support.transport.nodes import make_peer_pair, running_peers
from tools.harness.waiting import until


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="only Linux has this option")
@pytest.mark.parametrize("has_keepalives", [True, False])
async def test_kernel_only_times_out_bulk_link_to_peer_without_keepalives(has_keepalives: bool) -> None:
    """Linux also applies ``TCP_USER_TIMEOUT`` while a slow proxy's receive window is closed (tcp(7))."""
    version = BULK_KEEPALIVE_VERSION if has_keepalives else BULK_KEEPALIVE_VERSION - 1
    sender, receiver = make_peer_pair(version=version)
    async with running_peers(sender, receiver):
        bulk_sender = sender.network._outgoing_links[NodeId("n2")].bulk_sender
        await until(lambda: bulk_sender._idle_socket)
        assert bulk_sender._idle_socket is not None
        raw_socket = bulk_sender._idle_socket.get_extra_info("socket")
        has_timeout = raw_socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) > 0
        assert has_timeout is not has_keepalives
