"""Membership tracking: connects to the members, registers this node, and stops it once it is removed."""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from msgspec.structs import replace

from raftkv.base.logs import get_logger
from raftkv.consensus.membership import decode_membership
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.progress import Progress
from raftkv.consensus.ready import Ready
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import (
    ChangeBlocker,
    EntryKind,
    Incarnation,
    Index,
    Membership,
    NodeId,
    RegisterIncarnation,
)
from raftkv.errors import RaftkvError
from raftkv.replica.interfaces import PeerView
from raftkv.server.environment import NodeContext
from raftkv.server.membership.custom_state_guard import CustomStateGuard
from raftkv.server.membership.level_guard import LevelGuard
from raftkv.server.monitors.rejection import find_replaced_members
from raftkv.transport.hello import CloseCode

logger = get_logger(__name__)

# A removed node that applies nothing for this long isn't catching up, so it stops.
_REMOVAL_GRACE_S = 1.0

_REGISTER_TIMEOUT_S = 5.0
_REGISTER_RETRY_S = 1.0

# A healthy member's last status report is at most this old. Reports are sent four times a second.
_MAX_REPORT_AGE_MS = 2_000.0


class _PendingRemoval(NamedTuple):
    """The start of a removed node's grace period: its last applied index, and the event loop time."""

    applied_index: Index
    started_at_s: float


class MembershipMonitor:
    """Reacts to membership changes on behalf of this node, and builds the member list for clients."""

    def __init__(self, context: NodeContext, on_removed: Callable[[], None]) -> None:
        """``on_removed`` is called once, when this node was removed and must stop."""
        self._context = context
        self._node = context.replica.node
        self._driver = context.driver
        self._network = context.network
        self._level_guard = LevelGuard(context)
        self._custom_state_guard = CustomStateGuard(context)
        self._node.set_member_admission_check(self._find_admission_blocker)

        # The address at which peers reach this node, or "" if unknown.
        self._peer_address = context.config.peer_address

        self._on_removed = on_removed
        self._has_ever_been_member = _was_ever_member(self._node)

        # Set while this node appears to be removed.
        self._pending_removal: _PendingRemoval | None = None

        # Members whose data directory has changed in a later membership. See ``find_replaced_members``.
        self._replaced_members: dict[NodeId, Incarnation] = {}

        self._has_triggered_stop = False
        self._register_task: asyncio.Task[None] | None = None
        self._logged_roles: dict[str, list[NodeId]] = {}

        self._last_logged_register_error = ""

        self._has_logged_id_conflict = False

    @property
    def is_member(self) -> bool:
        return self._node.node_id in self._node.membership.members

    @property
    def has_been_added(self) -> bool:
        """Whether the local log has reached the entry that added this node.

        Before that entry, the log's membership is either empty or outdated.
        """
        return self._has_ever_been_member or self.is_member

    def start(self) -> None:
        self._update_peer_connections()
        if not (self.has_been_added or self._node.is_repairing_log or self._context.config.add_self):
            local_id = self._node.node_id
            logger.info(
                "Waiting to be added to the cluster", run=f"raftkv member add {local_id} {self._peer_address}"
            )

    async def stop(self) -> None:
        if self._register_task is not None:
            self._register_task.cancel()
            await asyncio.gather(self._register_task, return_exceptions=True)

    def handle_membership_change(self, ready: Ready) -> None:
        """If ``ready`` has a new membership, log it and update the peer connections."""
        membership = ready.membership
        if membership is None:
            return
        self._has_ever_been_member = self._has_ever_been_member or self.is_member
        roles = {
            "voters": list(membership.voters),
            "learners": [learner.node for learner in membership.learners],
        }
        if membership.outgoing:
            roles["outgoing_voters"] = list(membership.outgoing)

        # The roles are unchanged if the entry only registered an address or an incarnation.
        if roles != self._logged_roles:
            self._logged_roles = roles
            logger.info("Members of the cluster", **roles, index=self._node.membership_index)
        self._update_peer_connections()

        # The new membership may have added this node back, in which case this call cancels the pending stop.
        if self._pending_removal is not None:
            self._handle_own_removal()

    def reconcile(self) -> None:
        """Handle replaced members, and this node's removal and registration.

        Called several times a second.
        """
        replaced = find_replaced_members(self._node, self._network.get_peer_views())
        if replaced != self._replaced_members:
            self._replaced_members = replaced
            self._update_peer_connections()
        self._handle_own_removal()
        self._maybe_register_incarnation()
        self._log_node_id_conflict_once()

    def _update_peer_connections(self) -> None:
        """Connect to the members of the latest membership, which Raft uses even before it is committed."""
        membership = self._node.membership
        # A node without a membership only knows the addresses that it received when it joined.
        addresses = dict(membership.addresses if membership.members else self._context.identity.contacts)
        addresses.pop(self._node.node_id, None)
        incarnations = dict(membership.incarnations) | self._replaced_members
        self._network.set_peers(addresses, incarnations if self._verifies_peers() else {})

    def _verifies_peers(self) -> bool:
        """Return whether to reject peers whose data directory doesn't match the membership.

        A new member's log starts with old memberships, and the current leader may have been replaced since
        then. So a learner waits for the entry that registers its own data directory.
        """
        registered = self._node.membership.get_incarnation(self._node.node_id)
        directory_id = self._context.identity.incarnation.directory_id
        return self._node.can_campaign or (registered is not None and registered.directory_id == directory_id)

    def _handle_own_removal(self) -> None:
        """Reject requests while this node appears to be removed, and stop it after the grace period.

        A node that is catching up may apply an old removal, and then an entry that adds it back. The grace
        period therefore restarts whenever an entry is applied.
        """
        if self._has_triggered_stop:
            return
        node = self._node
        applied_index = self._context.replica.last_applied
        is_removed = (
            self._has_ever_been_member and not self.is_member and applied_index >= node.membership_index
        )

        # A node that is repairing its log doesn't stop, because the corrupt log may end between the node's
        # removal and the entry that adds it back.
        if not is_removed or node.is_repairing_log:
            self._cancel_pending_removal()
            return
        now_s = asyncio.get_running_loop().time()
        pending = self._pending_removal
        if pending is None or pending.applied_index != applied_index:
            # Requests can't succeed, because the leader ignores a removed node's messages.
            self._driver.set_rejection_message("this node was removed from the cluster; use another one")
            self._pending_removal = _PendingRemoval(applied_index, now_s)
        elif now_s - pending.started_at_s >= _REMOVAL_GRACE_S:
            self._has_triggered_stop = True
            logger.warning(
                "This node was removed from the cluster, stopping",
                to_return="start it with --join and an empty data directory, and add it",
                members=list(node.membership.members),
                index=node.membership_index,
            )
            self._on_removed()

    def _cancel_pending_removal(self) -> None:
        """Cancel the grace period, if any, and accept requests again."""
        if self._pending_removal is not None:
            self._pending_removal = None
            self._driver.set_rejection_message(None)

    def _maybe_register_incarnation(self) -> None:
        """Record this node's address, data directory, startup count and memory size in the log, if changed.

        The node votes and serves requests without waiting for this.
        """
        node = self._node
        incarnation = replace(self._context.identity.incarnation, memory_bytes=self._context.memory_bytes)
        membership = node.membership
        registered_address = membership.get_address(node.node_id)
        address = self._peer_address or registered_address
        if registered_address is None or address is None:
            # The membership doesn't list this node's address, so there is no entry to update.
            return
        registered_incarnation = membership.get_incarnation(node.node_id)
        if registered_address == address and registered_incarnation == incarnation:
            return
        if registered_incarnation is None and not self._is_ready_to_register():
            return
        is_registering = self._register_task is not None and not self._register_task.done()
        if node.leader is not None and not is_registering:
            self._register_task = asyncio.create_task(
                self._try_commit_registration(RegisterIncarnation(node.node_id, address, incarnation))
            )

    def _is_ready_to_register(self) -> bool:
        """Return False for a learner that lacks the custom state, or may still find out that it does.

        No leader promotes an unregistered learner, not even one whose release ignores the custom state.
        """
        node = self._node
        if node.membership.get_learner(node.node_id) is None:
            return True
        has_applied_log = self._context.replica.last_applied >= node.membership_index
        return has_applied_log and not self._custom_state_guard.is_state_missing

    def _log_node_id_conflict_once(self) -> None:
        """Log an error, once, if the members reject this node because its id belongs to another node.

        Nothing is logged with ``--add-self``, which resolves the conflict automatically.
        """
        if self._has_logged_id_conflict or self.has_been_added or self._context.config.add_self:
            return
        if any(code is CloseCode.DATA_DIR_CONFLICT for code, _ in self._network.get_rejections().values()):
            local_id = self._node.node_id
            self._has_logged_id_conflict = True
            logger.error(
                "The members reject this node: its id belongs to a member with another data directory",
                run=f"raftkv member remove {local_id}; raftkv member add {local_id} {self._peer_address}",
            )

    async def _try_commit_registration(self, registration: RegisterIncarnation) -> None:
        """Try once to commit the registration. After a failure, a later ``reconcile`` retries it."""
        deadline = asyncio.get_running_loop().time() + _REGISTER_TIMEOUT_S
        try:
            await self._driver.change_members(registration, force=False, deadline=deadline)
        except RaftkvError as error:
            if str(error) != self._last_logged_register_error:
                self._last_logged_register_error = str(error)
                catch_up_reason = self._context.replica.catch_up_reason
                if catch_up_reason and catch_up_reason in error.detail:
                    logger.info("Connecting to the cluster waits for a catch-up")
                else:
                    logger.warning("Connecting to the cluster failed, retrying", reason=str(error))
            await asyncio.sleep(_REGISTER_RETRY_S)
        else:
            self._last_logged_register_error = ""
            logger.info("Connected to the cluster", peer_address=registration.address)

    # -- admission -----------------------------------------------------------------------------------------

    def _find_admission_blocker(self, target: Membership) -> ChangeBlocker | None:
        """Return why ``target`` can't have its new members or voters, or None if it can."""
        current = self._node.membership
        has_new_member = any(node not in current.members for node in target.members)
        if has_new_member and (blocker := self._level_guard.find_addition_blocker()):
            return blocker
        new_voters = (node for node in target.voters if node not in current.voters)
        return next(filter(None, map(self._find_promotion_blocker, new_voters)), None)

    def _find_promotion_blocker(self, learner: NodeId) -> ChangeBlocker | None:
        blocker = self._custom_state_guard.find_promotion_blocker(learner)
        return blocker or self._level_guard.find_promotion_blocker(learner)

    # -- status --------------------------------------------------------------------------------------------

    def build_member_list(self, local_report: Mapping[str, Any], peers: list[PeerView]) -> dict[str, Any]:
        """Return this node's view of all members, as JSON types.

        ``local_report`` is this node's status report.
        """
        node = self._node
        membership = node.membership
        peers_by_id = {peer.node: peer for peer in peers}
        progress_by_id = node.role.progress if isinstance(node.role, Leader) else {}
        now_ms = asyncio.get_running_loop().time() * 1000
        # This node may be the one that lags.
        reported_indexes = [
            (peer.status or {}).get("commit_index") for peer in peers if peer.node == node.leader
        ]
        commit_index = max([node.commit_index, *(index for index in reported_indexes if type(index) is int)])
        rows = []
        for member in membership.members:
            peer = peers_by_id.get(member)
            progress = progress_by_id.get(member)
            is_self = member == node.node_id
            if is_self:
                report = local_report
            elif peer is not None and peer.status:
                report = peer.status
            else:
                report = {}

            match_index = estimate_match_index(progress, report)
            version = report.get("version")
            row: dict[str, Any] = {
                "id": member,
                "address": membership.get_address(member) or (peer.address if peer else self._peer_address),
                "role": _get_member_role(membership, member, node.leader),
                "match_index": match_index,
                "lag": None if match_index is None else max(0, commit_index - match_index),
                "healthy": is_self or self._is_peer_responsive(peer, progress, now_ms),
                "version": version if type(version) is str else None,
                **self._build_learner_fields(member),
            }
            if peer is not None and peer.rejection_reason:
                row["rejected"] = peer.rejection_reason
            rows.append(row)
        return {
            "members": rows,
            "leader": node.leader,
            "joint": membership.is_joint,
            "index": node.membership_index,
            "committed": node.membership_index <= node.commit_index,
        }

    def _build_learner_fields(self, member: NodeId) -> dict[str, Any]:
        """Return a learner's extra fields for the member list. Empty for any other member."""
        learner = self._node.membership.get_learner(member)
        if learner is None:
            return {}
        fields = {"promote": learner.promote, "replaces": learner.replaces}
        blocker = self._find_promotion_blocker(member)
        return {**fields, "blocked": blocker.reason} if blocker and blocker.is_permanent else fields

    def _is_peer_responsive(self, peer: PeerView | None, progress: Progress | None, now_ms: float) -> bool:
        if progress is None:
            return peer is not None and peer.connected and (peer.status_age_ms or 0.0) <= _MAX_REPORT_AGE_MS
        # A leader relies on replication responses instead, as it does when it validates a membership change.
        silent_ms = now_ms - progress.health.last_contact_at_ms
        return progress.health.has_responded and silent_ms <= self._node.timing.election_timeout_min_ms


def _was_ever_member(node: ConsensusNode) -> bool:
    """Return whether this node appears in any membership in its in-memory log or snapshot."""
    local_id = node.node_id
    if any(local_id in membership.members for membership in node.committed_and_pending_memberships):
        return True
    log = node.log
    entries = log.slice(Index(log.boundary.index + 1))
    changes = (entry for entry in entries if entry.kind is EntryKind.CONFIG)
    return any(local_id in decode_membership(entry.data).members for entry in changes)


def estimate_match_index(progress: Progress | None, report: Mapping[str, Any]) -> int | None:
    """Return the last index of a member's log, or None if it is unknown."""
    if progress is not None and progress.match_index:
        return progress.match_index
    # Only a leader tracks progress, and its match_index is 0 until the member has replied.
    last_index = report.get("last_index")
    return last_index if type(last_index) is int else None


def _get_member_role(membership: Membership, member: NodeId, leader: NodeId | None) -> str:
    if member == leader:
        return "leader"
    if membership.get_learner(member) is not None:
        return "learner"
    return "voter" if member in membership.voters else "leaving"
