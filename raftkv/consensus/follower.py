"""The follower's side of replication: how it handles what the leader sends (Figures 2 and 13)."""

from __future__ import annotations

from math import inf

from raftkv.consensus.clock import ClusterTimestamp
from raftkv.consensus.core import RaftState
from raftkv.consensus.lease import grant_vote_lease
from raftkv.consensus.messages import (
    AppendEntries,
    AppendEntriesRejection,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
)
from raftkv.consensus.roles import Follower
from raftkv.consensus.types import Index, InvariantViolation, NodeId


class FollowerHandler:
    """Handles the entries, heartbeats and snapshots that the leader sends."""

    def __init__(self, core: RaftState) -> None:
        self._core = core

    def on_append_entries(self, sender: NodeId, request: AppendEntries) -> None:
        """Append the leader's entries if the logs match before them, else refuse (Figure 2, AppendEntries
        rules 2-5).
        """
        core = self._core

        # NB: any reply would make the leader send its entries again. Without one, it only sends an empty
        # request with each heartbeat, as after the loss of a message.
        if core.is_paused:
            return
        log = core.log
        entries = request.entries
        if request.prev_log_index < log.boundary.index:
            # Entries before the beginning of our log are committed, hence equal (L9): skip them.
            entries = entries[log.boundary.index - request.prev_log_index :]
        elif not log.matches(request.prev_log_index, request.prev_log_term):
            hint = log.find_conflict_by_term(request.prev_log_index, request.prev_log_term)
            hint_term = log.term_at(hint)
            assert hint_term is not None
            core.send(sender, AppendEntriesRejection(request.prev_log_index, hint, hint_term))
            return
        core.splice_entries(entries)
        covered = Index(request.prev_log_index + len(request.entries))

        # While our disk hangs, an earlier promise already answers a request without entries. More promises
        # would queue up without limit.
        if entries or not core.health.is_disk_stalled(core.now_ms):
            core.send_when_durable(sender, AppendEntriesReply(covered))

        # NB: commit only what this request covers. Our later entries may be another leader's (L3).
        core.commit_index = max(core.commit_index, min(request.leader_commit, covered))
        self._update_freshness(request.leader_commit)

    def on_heartbeat(self, follower: Follower, sender: NodeId, heartbeat: Heartbeat) -> None:
        core = self._core
        core.observed_time = max(core.observed_time, ClusterTimestamp(core.current_term, heartbeat.time_ms))
        if heartbeat.match_index > core.log.last_index:
            if core.node_id not in core.membership.all_voters:
                # The heartbeat is meant for a removed member that had this node's id (``MembershipChanger``).
                return
            raise InvariantViolation(
                f"{sender} says that this node acknowledged entry {heartbeat.match_index}, but its log "
                f"ends at {core.log.last_index}: its data directory was lost or replaced"
            )
        core.commit_index = max(core.commit_index, min(heartbeat.leader_commit, heartbeat.match_index))
        self._update_freshness(heartbeat.leader_commit)
        # A repeated round is only a commit notice and needs no reply.
        if heartbeat.round > follower.acked_round:
            follower.acked_round = heartbeat.round

            # NB: the grant must be sent before the reply. The reply may confirm the round, and the leader
            # ignores grants for confirmed rounds.
            grant_vote_lease(core, sender, heartbeat.round)
            fitness = core.health
            now_ms = core.now_ms
            reply = HeartbeatReply(
                heartbeat.round, fitness.unhealthy_reason(now_ms), fitness.is_disk_slow(now_ms)
            )
            core.send(sender, reply)

    def _update_freshness(self, leader_commit: Index) -> None:
        """Record when we last had everything that our leader had committed: stale reads are no older.

        NB: a new leader learns what is committed only with the first commit of its own term. After a restart
        of all nodes, none of them knows of any until then.
        """
        core = self._core
        if core.commit_index < leader_commit or core.log.term_at(core.commit_index) != core.current_term:
            return
        if core.up_to_date_ms > -inf or self._has_caught_up_since_startup():
            core.up_to_date_ms = core.now_ms

    def _has_caught_up_since_startup(self) -> bool:
        """Whether we have committed every entry that all members may have confirmed before this run.

        The leader's message doesn't prove that, because it may be old. But what we have confirmed ourselves
        was in our log when we started, and what was confirmed without us precedes the entry that added us.
        """
        core = self._core
        added_at = core.membership_history.find_join_index(core.node_id, core.directory_id)
        kept_index = min(core.startup_last_index, core.log.last_index)
        return added_at is not None and core.commit_index >= max(added_at, kept_index)

    def on_install_snapshot(self, sender: NodeId, message: InstallSnapshot) -> None:
        """Replace the log by the leader's snapshot, unless the log already covers it (Figure 13,
        rules 6-8).
        """
        core = self._core
        meta = message.meta
        if core.log.matches(meta.index, meta.term):
            # NB: we may have acknowledged entries after the snapshot, so the log must stay (L12). The
            # snapshot isn't needed then.
            core.commit_index = max(core.commit_index, meta.index)
        elif meta.index > core.commit_index:
            core.install_snapshot(meta, message.membership)
        core.send_when_durable(sender, AppendEntriesReply(meta.index))
