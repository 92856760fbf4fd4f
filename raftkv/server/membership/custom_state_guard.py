"""Keeps a node without the cluster's custom state machine from passing for a complete member.

Such a node *lacks the custom state* if it has skipped a custom command, or if a voter reports that it has a
state machine or has skipped a command. The node keeps running, because otherwise one stray command would
permanently stop a cluster that has no state machine. But it doesn't become a voter, and serves no backup.

A skip outlasts a restart. At first, the node replays the command from its log. Before it stores a snapshot,
its own or the leader's, it creates a marker file (``storage/custom_state_marker.py``).

A member with the state machine rejects such snapshots, so a voter that has skipped a command lets the others
lead.
"""

import asyncio
import logging
import math
from enum import StrEnum

from raftkv.consensus.types import ChangeBlocker, NodeId
from raftkv.errors import BadRequest
from raftkv.server.environment import NodeContext
from raftkv.state_machine.engine.custom_machine import CompositeMachine

_REPORT_FIELD = "custom_state"
_LOG_INTERVAL_S = 60.0


class _CustomState(StrEnum):
    """The values of ``_REPORT_FIELD``. Releases up to 0.11.0 report none."""

    PRESENT = "present"
    # The node has no custom state machine, and has needed none so far.
    NONE = "none"
    SKIPPED = "skipped"


class CustomStateGuard:
    """Decides whether a node lacks the custom state. It keeps no state, so each user can create its own."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context

    @property
    def is_state_missing(self) -> bool:
        """Whether this node lacks the custom state."""
        return self._lacks_state(self._local_state)

    def status_fields(self) -> dict[str, str]:
        """Return the fields for the status report to peers."""
        return {_REPORT_FIELD: self._local_state.value}

    def find_promotion_blocker(self, learner: NodeId) -> ChangeBlocker | None:
        """Return why ``learner`` can't vote, or None if it has all the state.

        This doesn't wait for the learner to skip a command, because it may catch up before it applies one.
        """
        if not self._lacks_state(self._collect_states().get(learner)):
            return None
        return ChangeBlocker(_describe_problem(learner), is_permanent=True)

    def check_backup_allowed(self) -> None:
        """Raise ``BadRequest`` if a backup from this node would lack the custom state."""
        if self.is_state_missing:
            problem = _describe_problem(self._context.config.node_id)
            raise BadRequest(f"no backup was made: {problem}. Until then, back up a member that has it")

    def build_warnings(self) -> dict[str, str]:
        node_id = self._context.config.node_id
        return {f"{node_id}/custom_state": _describe_problem(node_id)} if self.is_state_missing else {}

    @property
    def _local_state(self) -> _CustomState:
        machine = self._context.machine
        if isinstance(machine, CompositeMachine):
            return _CustomState.PRESENT
        return _CustomState.SKIPPED if machine.has_skipped_custom_command else _CustomState.NONE

    def _collect_states(self) -> dict[NodeId, object]:
        peers = self._context.network.get_peer_views()
        states: dict[NodeId, object] = {peer.node: (peer.status or {}).get(_REPORT_FIELD) for peer in peers}
        return states | {self._context.replica.node.node_id: self._local_state}

    def _lacks_state(self, state: object) -> bool:
        if state != _CustomState.NONE:
            return state == _CustomState.SKIPPED
        # A node that is receiving its first snapshot doesn't know the voters yet.
        membership = self._context.replica.node.membership
        return any(
            other_state in (_CustomState.PRESENT, _CustomState.SKIPPED)
            and membership.get_learner(node) is None
            for node, other_state in self._collect_states().items()
        )


class SkippedCustomCommandMonitor:
    """Once this node has skipped a custom command, lowers its election priority, and logs an error."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._machine = context.machine
        self._next_report_at_s = -math.inf

    def after_turn(self) -> None:
        """Act at most once a minute. Call this after applying entries."""
        if not self._machine.has_skipped_custom_command:
            return
        now_s = asyncio.get_running_loop().time()
        if now_s < self._next_report_at_s:
            return
        self._next_report_at_s = now_s + _LOG_INTERVAL_S
        self._context.driver.set_unhealthy_reason("custom state", "it skips custom commands")
        # Avoid ``get_logger``, whose loggers are silent unless logging is configured.
        logging.getLogger(__name__).error(
            "This node skips custom commands: %s", _describe_problem(self._context.config.node_id)
        )


def _describe_problem(node: NodeId) -> str:
    return (
        f"{node} runs without the cluster's custom state machine. Stop it, and start it from your program, "
        "with Node(config, machine). If that fails because it has a snapshot, remove the member, and add it "
        "from your program, with an empty data directory"
    )
