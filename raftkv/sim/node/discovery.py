"""``server.bootstrap.discovery`` in virtual time: how a node that doesn't belong to a cluster yet asks the
others, and answers them.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Protocol

import msgspec

from raftkv.consensus.types import NodeId
from raftkv.server.bootstrap.initial_members import BootstrapPhase
from raftkv.sim.node.checked_node import CheckedNode
from raftkv.sim.node.host import SimHost
from raftkv.sim.node.peers import ReplyCallback, SimPeerNetwork, call_peer

TIMEOUT_S = 2.0


class DiscoverableServer(SimHost, Protocol):
    """A server, as it is seen by nodes that look for their cluster."""

    is_up: bool
    bootstrap: BootstrapPhase | None
    peers: SimPeerNetwork | None
    node: CheckedNode | None

    @property
    def servers(self) -> Mapping[NodeId, DiscoverableServer]: ...


class SimDiscovery:
    def __init__(self, server: DiscoverableServer) -> None:
        self._server = server

    @asynccontextmanager
    async def serve_while_waiting(self, bootstrap: BootstrapPhase) -> AsyncIterator[None]:
        """Lets ``bootstrap`` answer the questions of other initial members during the block."""
        self._server.bootstrap = bootstrap
        try:
            yield
        finally:
            self._server.bootstrap = None

    async def query_initial_member(self, address: str, request: bytes) -> bytes:
        return await self._send_query(address, lambda asked: _handle_bootstrap_query(asked, request))

    async def fetch_cluster(self, url: str) -> bytes:
        return await self._send_query(url.removeprefix("http://"), _describe_cluster)

    async def _send_query(
        self, address: str, question: Callable[[DiscoverableServer], bytes | None]
    ) -> bytes:
        asked = self._server.servers[NodeId(address.partition(":")[0])]

        def take(reply: ReplyCallback) -> None:
            answer = question(asked)
            reply(answer, ValueError("answered HTTP 503") if answer is None else None)

        def arrive(reply: ReplyCallback) -> None:
            if asked.is_up:
                asked.loop.post_callback(take, reply)
            else:
                reply(None, ConnectionRefusedError("connection refused"))

        answer: bytes = await call_peer(self._server, asked.name, arrive, TIMEOUT_S)
        return answer


def _handle_bootstrap_query(asked: DiscoverableServer, question: bytes) -> bytes | None:
    """Returns the answer of ``asked`` to an initial member's question at the peer port, or None."""
    if asked.bootstrap is not None:
        return asked.bootstrap.handle_bootstrap_request(question)
    return None if asked.peers is None else asked.peers.events.on_bootstrap_request(question)


def _describe_cluster(asked: DiscoverableServer) -> bytes | None:
    """Returns the part of ``GET /v1/cluster`` that joining nodes need."""
    if asked.node is None:
        return None
    addresses = asked.node.replica.node.membership.addresses
    members = [{"node": node, "peer_address": address} for node, address in addresses]
    return msgspec.json.encode({"cluster_id": asked.node.service.cluster_id, "members": members})
