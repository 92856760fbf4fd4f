"""The leader's queue of proposed command batches that can't be appended to the log yet.

The leader appends no batches during a leadership transfer, or while ``RaftLimits.max_pending_bytes`` is
exceeded. If it dropped the batches that followers forward in the meantime, the followers would have to resend
them, after a timeout long enough for a slow link. A large batch would stall for seconds while other batches
kept overtaking it.
"""

from collections.abc import Sequence

from raftkv.consensus.core import RaftState
from raftkv.consensus.replication import LogReplicator
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import MAX_ENTRY_BYTES, EntryKind, NodeId


class ProposalBacklogHandler:
    """Queues batches in ``Leader.backlog``, and appends them to the log as capacity becomes available."""

    def __init__(self, state: RaftState, replication: LogReplicator) -> None:
        self._state = state
        self._replication = replication

    def add_forwarded_batches(self, leader: Leader, sender: NodeId, batches: Sequence[bytes]) -> None:
        """Append or queue the batches that a follower forwarded.

        If the sender's share of the backlog is full, its oldest batch is dropped, because the sender has
        probably abandoned that batch.

        The sender resends a batch after a long timeout. The duplicate is ignored if the original is still
        queued, or is in our log but not yet in the sender's. On a slow link the original is just waiting
        behind other entries, and duplicates would add to the congestion.
        """
        log = self._state.log
        progress = leader.progress[sender]
        # ``forwarded_indexes`` lists the log entries that hold the sender's recent batches.
        progress.prune_forwarded_indexes(log.boundary.index)
        for batch in batches:
            # Only a faulty node sends an oversized batch.
            if len(batch) > MAX_ENTRY_BYTES:
                continue
            is_in_log = any(
                # ``slice`` returns its first entry regardless of ``max_bytes``.
                log.slice(index, max_bytes=0, stop=index)[0].data == batch
                for index in progress.commit_notices.forwarded_indexes
            )
            if is_in_log or (sender, batch) in leader.backlog:
                continue
            if not self._count_free_slots(leader, sender):
                oldest_batch = next(queued for node, queued in leader.backlog if node == sender)
                leader.backlog.remove((sender, oldest_batch))
            leader.backlog.append((sender, batch))
            self.flush_to_log(leader)

    def can_accept_local_batch(self, leader: Leader) -> bool:
        """Return whether a batch from the leader's own clients would be appended or queued now."""
        if not leader.backlog:
            return self._replication.can_append(leader)
        return leader.transfer is None and self._count_free_slots(leader, self._state.node_id) > 0

    def try_add_local_batches(self, leader: Leader, batches: Sequence[bytes]) -> bool:
        """Queue batches from the leader's own clients.

        Local batches need a position in the queue, because forwarded batches would otherwise use up all
        capacity as it frees up. Returns False during a leadership transfer, or if the batches don't fit in
        the leader's share of the backlog.
        """
        local_id = self._state.node_id
        if leader.transfer is not None or len(batches) > self._count_free_slots(leader, local_id):
            return False
        leader.backlog += [(local_id, batch) for batch in batches]
        return True

    def flush_to_log(self, leader: Leader) -> None:
        """Append queued batches in arrival order, for as long as the leader accepts entries."""
        while leader.backlog and self._replication.can_append(leader):
            sender, batch = leader.backlog.popleft()
            index = self._replication.append(leader, EntryKind.BATCH, batch)
            if (progress := leader.progress.get(sender)) is not None:
                # The batch is a follower's. Track it to detect duplicates, and to report its commit.
                progress.commit_notices.forwarded_indexes.append(index)
                leader.forwarded_entries.append((index, sender))

    def _count_free_slots(self, leader: Leader, sender: NodeId) -> int:
        """Return how many more batches from ``sender`` may be queued."""
        queued_count = sum(1 for node, _ in leader.backlog if node == sender)
        return self._state.limits.max_backlog_batches - queued_count
