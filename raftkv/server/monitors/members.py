"""Follows the membership: connects to the members, registers this node's start, and stops the node when it is
removed.

- Connections follow the membership in force, committed or not, as consensus messages do.
- Only voters check that peers have the data directories in the membership. The log of a new member begins
  with old memberships, and its leader may have been replaced since.
- A node registers each start in the log: its address, its memory, and which start it is. It votes and
  serves meanwhile.
- A node that has applied its removal rejects requests, and stops soon after. It doesn't stop immediately,
  because while it catches up, it may apply an old removal, and later its return.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from msgspec.structs import replace

from raftkv.base.logs import get_logger
from raftkv.consensus.membership import decode_membership
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.ready import Ready
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import EntryKind, Incarnation, Index, Membership, NodeId, RegisterIncarnation
from raftkv.errors import RaftkvError
from raftkv.replica.interfaces import PeerView
from raftkv.server.environment import NodeContext
from raftkv.server.monitors.rejection import find_replaced_members
from raftkv.transport.hello import CloseCode

logger = get_logger(__name__)

# A removed node that applies nothing for this long isn't catching up, so it stops.
_REMOVAL_GRACE_S = 1.0

_REGISTER_TIMEOUT_S = 5.0
_REGISTER_RETRY_S = 1.0

# A healthy member's last status report is at most this old. Reports are sent four times a second.
_MAX_REPORT_AGE_MS = 2_000.0


class MemberTracker:
    def __init__(self, core: NodeContext, on_removed: Callable[[], None]) -> None:
        """``on_removed`` is called once, when this node was removed and must stop."""
        self._core = core
        self._node = core.replica.node
        self._driver = core.driver
        self._network = core.network

        # The address is "" if it isn't known.
        self._peer_address = core.config.peer_address

        self._on_removed = on_removed
        self._was_member = _was_ever_member(self._node)

        # While this node seems to be removed, this has its last applied index, and since when it has had that
        # index.
        self._removed_at: tuple[Index, float] | None = None

        # The members that have another data directory by now. See ``find_replaced_members``.
        self._replaced: dict[NodeId, Incarnation] = {}

        self._has_triggered_stop = False
        self._register_task: asyncio.Task[None] | None = None
        self._logged_roles: dict[str, list[NodeId]] = {}

        # Why the last attempt to register has failed.
        self._last_register_error = ""

        # Whether it was logged that this node's id belongs to a member with another data directory.
        self._has_warned = False

    @property
    def is_member(self) -> bool:
        return self._node.node_id in self._node.membership.members

    @property
    def knows_members(self) -> bool:
        """Whether the log has reached this node's addition. Until then, the log has no members, or only
        former members.
        """
        return self._was_member or self.is_member

    def start(self) -> None:
        self._update_peer_connections()
        if not (self.knows_members or self._node.is_repairing or self._core.config.add_self):
            me = self._node.node_id
            logger.info(
                "Waiting to be added to the cluster", run=f"raftkv member add {me} {self._peer_address}"
            )

    async def stop(self) -> None:
        if self._register_task is not None:
            self._register_task.cancel()
            await asyncio.gather(self._register_task, return_exceptions=True)

    def after_turn(self, ready: Ready) -> None:
        """Log a change of the membership in this turn, and update the connections."""
        membership = ready.membership
        if membership is None:
            return
        self._was_member = self._was_member or self.is_member
        roles = {"voters": list(membership.voters), "learners": [each.node for each in membership.learners]}
        if membership.outgoing:
            roles["outgoing_voters"] = list(membership.outgoing)

        # The roles stay the same if only an address or a start was registered.
        if roles != self._logged_roles:
            self._logged_roles = roles
            logger.info("Members of the cluster", **roles, index=self._node.membership_index)
        self._update_peer_connections()

        # This node may be a member again.
        if self._removed_at is not None:
            self._stop_if_removed()

    def check(self) -> None:
        """Follow replacements, check for this node's removal, and register its start. Called several times a
        second.
        """
        replaced = find_replaced_members(self._node, self._network.get_peer_views())
        if replaced != self._replaced:
            self._replaced = replaced
            self._update_peer_connections()
        self._stop_if_removed()
        self._maybe_register_incarnation()
        self._warn_if_id_in_use()

    def _update_peer_connections(self) -> None:
        membership = self._node.membership
        # A node without a membership only knows the addresses that it received when it joined.
        listed = dict(membership.addresses if membership.members else self._core.identity.contacts)
        own_address = listed.pop(self._node.node_id, "")
        runs = dict(membership.incarnations) | self._replaced if self._node.can_campaign else {}
        self._network.set_peers(listed, own_address, runs)

    def _stop_if_removed(self) -> None:
        node = self._node
        applied = self._core.replica.last_applied
        is_removed = self._was_member and not self.is_member and applied >= node.membership_index

        # A damaged log may end between this node's removal and its return, so a repairing node doesn't stop.
        if not is_removed or node.is_repairing or self._has_triggered_stop:
            if self._removed_at is not None and not self._has_triggered_stop:
                self._removed_at = None
                self._driver.reject_new_requests(None)
            return
        now_s = asyncio.get_running_loop().time()
        if self._removed_at is None or self._removed_at[0] != applied:
            # The leader ignores this node's messages now.
            self._driver.reject_new_requests("this node was removed from the cluster; use another one")
            self._removed_at = (applied, now_s)
        elif now_s - self._removed_at[1] >= _REMOVAL_GRACE_S:
            self._has_triggered_stop = True
            logger.warning(
                "This node was removed from the cluster, stopping",
                to_return="start it with --join and an empty data directory, and add it",
                members=list(node.membership.members),
                index=node.membership_index,
            )
            self._on_removed()

    def _maybe_register_incarnation(self) -> None:
        """Register this node's address, start and memory, unless the log has them already."""
        node = self._node
        run = replace(self._core.identity.incarnation, memory_bytes=self._core.memory_bytes)
        membership = node.membership
        listed = membership.get_address(node.node_id)
        address = self._peer_address or listed
        if (
            listed is None
            or address is None
            or (listed, membership.get_incarnation(node.node_id)) == (address, run)
        ):
            return
        if node.leader is not None and (self._register_task is None or self._register_task.done()):
            self._register_task = asyncio.create_task(
                self._register_incarnation(RegisterIncarnation(node.node_id, address, run))
            )

    def _warn_if_id_in_use(self) -> None:
        """Log once that the members reject this node because its id belongs to another node. With
        ``--add-self``, the node deals with that itself.
        """
        if self._has_warned or self.knows_members or self._core.config.add_self:
            return
        if any(code is CloseCode.WRONG_DATA for code, _ in self._network.get_rejections().values()):
            me = self._node.node_id
            self._has_warned = True
            logger.error(
                "The members reject this node: its id belongs to a member with another data directory",
                run=f"raftkv member remove {me}; raftkv member add {me} {self._peer_address}",
            )

    async def _register_incarnation(self, change: RegisterIncarnation) -> None:
        deadline = asyncio.get_running_loop().time() + _REGISTER_TIMEOUT_S
        try:
            await self._driver.change_members(change, force=False, deadline=deadline)
        except RaftkvError as error:
            if str(error) != self._last_register_error:
                self._last_register_error = str(error)
                logger.warning("Connecting to the cluster failed, retrying", reason=str(error))
            await asyncio.sleep(_REGISTER_RETRY_S)
        else:
            self._last_register_error = ""
            logger.info("Connected to the cluster", peer_address=change.address)

    # -- status --------------------------------------------------------------------------------------------

    def describe_members(self, own: Mapping[str, Any], peers: list[PeerView]) -> dict[str, Any]:
        """Return all members as this node sees them, as JSON types. ``own`` is this node's status report."""
        node = self._node
        membership = node.membership
        known = {peer.node: peer for peer in peers}
        progress = node.role.progress if isinstance(node.role, Leader) else {}
        now_ms = asyncio.get_running_loop().time() * 1000
        rows = []
        for member in membership.members:
            peer = known.get(member)
            is_self = member == node.node_id
            report = own if is_self else (peer.status if peer is not None and peer.status else {})

            # A new leader's match_index is 0 until the member has replied, so fall back on the member's
            # report.
            match = (member in progress and progress[member].match_index) or report.get("last_index")
            match = match if type(match) is int else None
            is_heard = (
                peer is not None and peer.connected and (peer.status_age_ms or 0.0) <= _MAX_REPORT_AGE_MS
            )

            # The leader uses the same criterion as for membership changes.
            if member in progress:
                silent_ms = now_ms - progress[member].last_contact_ms
                is_heard = progress[member].has_responded and silent_ms <= node.timing.election_timeout_min_ms
            rows.append(
                {
                    "id": member,
                    "address": membership.get_address(member)
                    or (peer.address if peer else self._peer_address),
                    "role": _member_role(membership, member, node.leader),
                    "match_index": match,
                    "lag": None if match is None else max(0, node.commit_index - match),
                    "healthy": is_self or is_heard,
                    "version": version if type(version := report.get("version")) is str else None,
                    **_promotion_fields(membership, member),
                    **(
                        {"rejected": peer.rejection_reason}
                        if peer is not None and peer.rejection_reason
                        else {}
                    ),
                }
            )
        return {
            "members": rows,
            "leader": node.leader,
            "joint": membership.is_joint,
            "index": node.membership_index,
            "committed": node.membership_index <= node.commit_index,
        }


def _was_ever_member(node: ConsensusNode) -> bool:
    """Whether this node was a member in any membership of its log or snapshot."""
    me = node.node_id
    if any(me in membership.members for membership in node.possible_memberships):
        return True
    log = node.log
    entries = log.slice(Index(log.boundary.index + 1), 1 << 62)
    changes = (entry for entry in entries if entry.kind is EntryKind.CONFIG)
    return any(me in decode_membership(entry.data).members for entry in changes)


def _member_role(membership: Membership, member: NodeId, leader: NodeId | None) -> str:
    if member == leader:
        return "leader"
    if membership.get_learner(member) is not None:
        return "learner"
    return "voter" if member in membership.voters else "leaving"


def _promotion_fields(membership: Membership, member: NodeId) -> dict[str, Any]:
    learner = membership.get_learner(member)
    return {} if learner is None else {"promote": learner.promote, "replaces": learner.replaces}
