"""Keeps a node that doesn't support the cluster's feature level from becoming a voter.

Such a node stores the log like any other, but exits when it applies the entry that raised the level. As a
voter, it could take the quorum with it.

The level must not rise behind the check, either. It only rises if all members support it, so only a member
that is added after that proposal could be too old. Therefore, no member is added while a rise is due.
"""

from raftkv.consensus.types import ChangeBlocker, NodeId
from raftkv.server.environment import NodeContext
from raftkv.server.housekeeping import common_feature_level
from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL


class LevelGuard:
    """Compares the members' releases with the feature level, for the consensus node's admission check."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._node = context.replica.node

    def find_addition_blocker(self) -> ChangeBlocker | None:
        """Return why no member can be added now, or None if one can."""
        return ChangeBlocker("the feature level is about to rise") if self._is_rise_due() else None

    def find_promotion_blocker(self, learner: NodeId) -> ChangeBlocker | None:
        """Return why the release of ``learner`` keeps it from voting, or None if it doesn't."""
        if learner == self._node.node_id:
            return None
        peers = self._context.network.get_peer_views()
        if not any(peer.node == learner and peer.status for peer in peers):
            return ChangeBlocker(f"{learner} has not reported its release yet")
        supported_level = common_feature_level([learner], peers)
        level = self._context.machine.feature_level
        if supported_level < level:
            return ChangeBlocker(
                f"{learner} runs an older release, which supports feature level {supported_level}, but the "
                f"cluster has level {level}. Upgrade {learner}, and start it again",
                is_permanent=True,
            )
        # A rise from before the learner's addition may be committed, but not yet applied.
        if (
            supported_level < FEATURE_LEVEL
            and self._context.replica.last_applied < self._node.membership_index
        ):
            return ChangeBlocker("the leader is still applying its log")
        return None

    def _is_rise_due(self) -> bool:
        others = [member for member in self._node.membership.members if member != self._node.node_id]
        peers = self._context.network.get_peer_views()
        return common_feature_level(others, peers) > self._context.machine.feature_level
