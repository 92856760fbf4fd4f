"""A simulated client that checks ``?replicated=all``, which waits until all members have applied a write.

Once they have all confirmed an entry, every node's reads must include it, even reads that allow staleness.
The exceptions are a removed node that hasn't learned of its removal, and a node whose disk was replaced.
"""

import asyncio
from collections.abc import Mapping
from functools import partial
from math import inf

from raftkv.consensus.membership import decode_membership
from raftkv.consensus.types import EntryKind, InvariantViolation, NodeId
from raftkv.sim.node.context import SimClusterContext
from raftkv.sim.node.server import SimServer

_MEAN_INTERVAL_MS = 20.0


class ReplicationConfirmationWorkload:
    """Requests confirmations through random nodes, and checks all nodes against the confirmed index."""

    def __init__(self, context: SimClusterContext, servers: Mapping[NodeId, SimServer]) -> None:
        self._context = context
        self._servers = servers
        self._world = context.world
        self._confirmed_index = 0

    def start(self) -> None:
        self._schedule_next_request()

    def _schedule_next_request(self) -> None:
        self._world.call_later(
            self._world.random.expovariate(1 / _MEAN_INTERVAL_MS), self._request_confirmation
        )

    def _request_confirmation(self) -> None:
        self._schedule_next_request()
        self._check_confirmed_entry_applied()
        servers = [server for server in self._servers.values() if server.accepts_requests]
        if not servers:
            return
        server = self._world.random.choice(servers)
        assert server.node is not None
        deadline = (server.monotonic_ms + self._context.plan.request_timeout_ms) / 1000
        response = server.node.service.wait_for_members_to_apply(deadline)
        awaited_index = server.node.replica.last_applied
        response.add_done_callback(partial(self._on_response, awaited_index))

    def _on_response(self, awaited_index: int, response: asyncio.Future[list[NodeId]]) -> None:
        unconfirmed_members = response.result()
        if unconfirmed_members:
            self._world.probes["entry not confirmed by all"] += 1
            return
        self._world.probes["entry confirmed by all"] += 1
        self._confirmed_index = max(self._confirmed_index, awaited_index)
        self._check_confirmed_entry_applied()

    def _check_confirmed_entry_applied(self) -> None:
        index = self._confirmed_index
        for name, server in self._servers.items():
            replica = server.replica

            # A node whose disk was replaced is no longer the member that confirmed the entry.
            if replica is None or server.has_replaced_disk or replica.last_applied >= index:
                continue
            # A node rejects stale reads until it has caught up.
            has_caught_up = replica.up_to_date_at_ms != -inf or replica.proven_up_to_date_at_ms != -inf
            if has_caught_up and not self._has_unapplied_removal(name, replica.last_applied):
                raise InvariantViolation(f"all members confirmed entry {index}, but {name} reads without it")

    def _has_unapplied_removal(self, name: NodeId, applied_index: int) -> bool:
        """Return whether a committed entry after ``applied_index`` removes the node."""
        was_member = name in self._context.plan.membership.members
        for entry in self._context.safety_checker.committed:
            if entry.kind is EntryKind.CONFIG:
                is_member = name in decode_membership(entry.data).members
                if was_member and not is_member and entry.index > applied_index:
                    return True
                was_member = is_member
        return False
