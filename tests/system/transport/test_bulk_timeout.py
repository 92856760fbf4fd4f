"""Tests that only one mechanism decides whether a bulk link has stalled."""

import socket

import pytest

from raftkv.consensus.types import NodeId
from tests.support.transport.nodes import make_peer_pair, running_peers
from tools.harness.waiting import until


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="only Linux has this option")
async def test_kernel_does_not_time_out_bulk_link() -> None:
    """Linux also applies ``TCP_USER_TIMEOUT`` while a slow proxy's receive window is closed (tcp(7))."""
    sender, receiver = make_peer_pair()
    async with running_peers(sender, receiver):
        bulk_sender = sender.network._outgoing_links[NodeId("n2")].bulk_sender
        await until(lambda: bulk_sender._idle_socket)
        assert bulk_sender._idle_socket is not None
        raw_socket = bulk_sender._idle_socket.get_extra_info("socket")
        assert raw_socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 0
