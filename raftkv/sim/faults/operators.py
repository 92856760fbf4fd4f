"""Simulated operator actions: random membership changes, and replacing a member that lost its disk.

A replacement follows the documented procedure: remove the member, start a new node with ``--join`` and an
empty data directory, and add that node.
"""

from collections.abc import Mapping
from functools import partial
from random import Random

from raftkv.consensus.types import (
    AddLearner,
    Membership,
    MembershipChange,
    NodeId,
    PromoteLearner,
    RemoveMember,
    UpdateAddress,
)
from raftkv.sim.node.context import SimClusterContext
from raftkv.sim.node.server import SimServer

POLL_INTERVAL_MS = 10.0

# How often a random new learner replaces another member, and how often it is promoted automatically.
_REPLACE_PROBABILITY = 0.3
_PROMOTE_PROBABILITY = 0.8


def draw_membership_change(random: Random, names: list[NodeId]) -> MembershipChange:
    """Draw a random change among the servers ``names``. It need not be valid for the current membership."""
    node = random.choice(names)
    replaces = random.choice(names) if random.random() < _REPLACE_PROBABILITY else None
    # An address is "host:port". A simulated server's host is its name, and its usual peer port is 1.
    changes: list[MembershipChange] = [
        AddLearner(
            node, address=f"{node}:1", promote=random.random() < _PROMOTE_PROBABILITY, replaces=replaces
        ),
        PromoteLearner(node),
        RemoveMember(node),
        UpdateAddress(node, f"{node}:{random.randrange(1, 3)}"),
    ]
    return random.choices(changes, weights=(5, 1, 3, 1))[0]


class MemberReplacer:
    """A simulated operator that replaces one member at a time, even after fault injection has stopped.

    ``server.starts_as_new_member`` (the equivalent of ``--join``) marks the phase: False while the old member
    is being removed, and True while the new member is being added. ``server.has_replaced_disk`` stays set
    through both phases, until the server is a voter again.
    """

    def __init__(self, context: SimClusterContext, servers: Mapping[NodeId, SimServer]) -> None:
        self._safety_checker = context.safety_checker
        self._servers = servers
        self._world = context.world
        self._plan = context.plan
        # A separate generator. ``outage_ms`` merely serves as a seed that varies from run to run.
        self._random = Random(context.plan.outage_ms)
        self.server_being_replaced: SimServer | None = None
        self.request_timeout_ms = context.plan.request_timeout_ms

        # The type of the last requested change, and when that request times out.
        self._requested_change_type: type[MembershipChange] | None = None
        self._request_deadline_ms = 0.0

    def start_replacement(self, server: SimServer) -> None:
        """Start replacing ``server`` after a random delay. ``server_being_replaced`` is None once done."""
        assert self.server_being_replaced is None
        self.server_being_replaced = server
        self._requested_change_type = None
        server.starts_as_new_member = False
        self._world.call_later(self._random.expovariate(1 / self._plan.outage_ms), self._advance_replacement)

    def _advance_replacement(self) -> None:
        """Request the next membership change, and poll until the server is a voter again."""
        server = self.server_being_replaced
        assert server is not None
        membership = self._safety_checker.committed_membership
        if not membership.is_joint:
            if server.starts_as_new_member and server.name in membership.voters:
                self._finish_replacement(server)
                return
            self._maybe_request_next_change(server, membership)
        if server.starts_as_new_member:
            # Start the new node, or restart it if it has exited. This does nothing if it is running.
            server.start()
        self._world.call_later(POLL_INTERVAL_MS, self._advance_replacement)

    def _finish_replacement(self, server: SimServer) -> None:
        self._world.probes["member replaced"] += 1
        self._world.trace(f"{server.name} is a member again")
        server.has_replaced_disk = server.expected_disk.is_replaced = False
        self.server_being_replaced = None

    def _maybe_request_next_change(self, server: SimServer, membership: Membership) -> None:
        change = self._choose_next_membership_change(server, membership)
        if change is None:
            return
        # Repeat a request only after it has timed out, because it may still take effect until then.
        is_repeat = type(change) is self._requested_change_type
        if is_repeat and self._world.now_ms < self._request_deadline_ms:
            return
        self._requested_change_type = type(change)
        self._request_deadline_ms = self._world.now_ms + self.request_timeout_ms
        if isinstance(change, AddLearner):
            self._reset_as_new_member(server)
        self._send_membership_request(change)

    def _choose_next_membership_change(
        self, server: SimServer, membership: Membership
    ) -> MembershipChange | None:
        """Return the next change to request, or None while the new member waits for its promotion."""
        if server.name not in membership.members:
            return AddLearner(server.name, address=f"{server.name}:1", promote=True)
        return None if server.starts_as_new_member else RemoveMember(server.name)

    def _reset_as_new_member(self, server: SimServer) -> None:
        """Give ``server`` an empty data directory, so that it joins as a new member."""
        server.kill()
        # Unlike a disk that a fault has replaced, this one must be accepted by the members.
        server.replace_disk(disk=None, is_detectable_by_all=False)
        self._safety_checker.discard_votes(server.name)
        server.starts_as_new_member = True

    def _send_membership_request(self, change: MembershipChange) -> None:
        members = [server for server in self._servers.values() if not server.has_replaced_disk]
        available = [server for server in members if server.accepts_requests]
        if available:
            leaders = [server for server in available if server.is_leader]
            recipient = self._random.choice(leaders or available)
            request = partial(
                recipient.change_members, change, force=False, timeout_ms=self.request_timeout_ms
            )
            self._world.call_later(0.0, request)
