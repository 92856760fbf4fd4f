"""The simulated counterpart of ``server.bootstrap.discovery``.

A node that doesn't belong to a cluster yet uses discovery to query other nodes and to respond to their
queries.
"""

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Protocol

import msgspec

from raftkv.consensus.types import NodeId
from raftkv.server.bootstrap.initial_members import BootstrapParticipant
from raftkv.sim.node.checked_node import CheckedNode
from raftkv.sim.node.host import SimServerProtocol
from raftkv.sim.node.peers import ReplyCallback, SimPeerTransport, call_peer

DISCOVERY_TIMEOUT_S = 2.0


class DiscoveryServerProtocol(SimServerProtocol, Protocol):
    """The subset of ``SimServer`` that discovery uses."""

    is_up: bool
    # Set only while the server waits for the other initial members.
    bootstrap: BootstrapParticipant | None
    peer_transport: SimPeerTransport | None
    node: CheckedNode | None

    @property
    def servers(self) -> Mapping[NodeId, DiscoveryServerProtocol]: ...


class SimDiscovery:
    """Sends and serves one server's discovery queries over the simulated network."""

    def __init__(self, server: DiscoveryServerProtocol) -> None:
        self._server = server

    @asynccontextmanager
    async def serve_during_bootstrap(self, bootstrap: BootstrapParticipant) -> AsyncIterator[None]:
        """Let ``bootstrap`` handle the queries of other initial members for the duration of the block."""
        self._server.bootstrap = bootstrap
        try:
            yield
        finally:
            self._server.bootstrap = None

    async def query_initial_member(self, address: str, request: bytes) -> bytes:
        return await self._send_query(address, lambda peer: _handle_bootstrap_query(peer, request))

    async def fetch_cluster_info(self, url: str) -> bytes:
        return await self._send_query(url.removeprefix("http://"), _handle_cluster_query)

    async def _send_query(
        self, address: str, handler: Callable[[DiscoveryServerProtocol], bytes | None]
    ) -> bytes:
        """Run ``handler`` on the server at ``address``, and return its response.

        A handler returns None to simulate HTTP 503, which raises ``ValueError`` here.
        """
        peer = self._server.servers[NodeId(address.partition(":")[0])]

        # Both functions run at the peer. ``reply(result, error)`` sends the response back.
        def respond(reply: ReplyCallback) -> None:
            body = handler(peer)
            reply(body, ValueError("returned HTTP 503") if body is None else None)

        def on_arrival(reply: ReplyCallback) -> None:
            if peer.is_up:
                peer.loop.post_external_callback(respond, reply)
            else:
                reply(None, ConnectionRefusedError("connection refused"))

        response: bytes = await call_peer(self._server, peer.name, on_arrival, DISCOVERY_TIMEOUT_S)
        return response


def _handle_bootstrap_query(server: DiscoveryServerProtocol, request: bytes) -> bytes | None:
    """Return the response to an initial member's query at the peer port, or None if unavailable."""
    if server.bootstrap is not None:
        return server.bootstrap.handle_bootstrap_request(request)
    return (
        None
        if server.peer_transport is None
        else server.peer_transport.callbacks.on_bootstrap_request(request)
    )


def _handle_cluster_query(server: DiscoveryServerProtocol) -> bytes | None:
    """Return the part of ``GET /v1/cluster`` that joining nodes need, or None if unavailable."""
    if server.node is None:
        return None
    addresses = server.node.replica.node.membership.addresses
    members = [{"node": node, "peer_address": address} for node, address in addresses]
    return msgspec.json.encode({"cluster_id": server.node.service.cluster_id, "members": members})
