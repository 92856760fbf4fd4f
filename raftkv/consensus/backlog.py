"""The batches that wait at the leader for room in its log.

During a leadership transfer, or with too many pending bytes, the leader appends nothing. If it dropped the
batches that followers forward meanwhile, they would have to send them again, after a wait that allows for a
slow link. A large batch would stall for seconds, and be overtaken again and again.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftkv.consensus.core import RaftState
from raftkv.consensus.replication import LogReplicator
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import MAX_ENTRY_BYTES, EntryKind, NodeId


class ProposalBacklog:
    """Appends batches to the leader's log as room becomes free. The queue itself is ``Leader.backlog``."""

    def __init__(self, core: RaftState, replication: LogReplicator) -> None:
        self._core = core
        self._replication = replication

    def add_forwarded(self, leader: Leader, sender: NodeId, batches: Sequence[bytes]) -> None:
        """Append the batches that a follower has forwarded, now or later. If the sender's share of the
        backlog is full, its oldest batch is dropped, because the sender has probably given up on that batch.

        The sender retries after a long wait. A batch that waits here, or is in our log but not yet in the
        sender's, is ignored: on a slow link it waits behind other entries, and copies would only add to them.
        """
        log = self._core.log
        progress = leader.progress[sender]
        progress.prune_proposed_indexes(log.boundary.index)
        for batch in batches:
            # No correct node sends a batch of this size.
            if len(batch) > MAX_ENTRY_BYTES:
                continue
            is_appended = any(
                log.slice(index, 0, index)[0].data == batch for index in progress.proposed_indexes
            )
            if is_appended or (sender, batch) in leader.backlog:
                continue
            if not self._free_slots(leader, sender):
                leader.backlog.remove(next(each for each in leader.backlog if each[0] == sender))
            leader.backlog.append((sender, batch))
            self.append_waiting(leader)

    def can_accept_local(self, leader: Leader) -> bool:
        """Whether a batch of the leader's own clients would be appended or queued now."""
        if not leader.backlog:
            return self._replication.accepts_entries(leader)
        return leader.transfer is None and self._free_slots(leader, self._core.node_id) > 0

    def add_local(self, leader: Leader, batches: Sequence[bytes]) -> bool:
        """Queue the leader's own batches behind the waiting batches, which would otherwise take all room that
        becomes free. Returns False during a leadership transfer, or if the leader's share of the backlog is
        full.
        """
        own = self._core.node_id
        if leader.transfer is not None or len(batches) > self._free_slots(leader, own):
            return False
        leader.backlog += [(own, batch) for batch in batches]
        return True

    def append_waiting(self, leader: Leader) -> None:
        """Append the batches for which there is room, in the order of their arrival."""
        while leader.backlog and self._replication.accepts_entries(leader):
            sender, batch = leader.backlog.popleft()
            index = self._replication.append(leader, EntryKind.BATCH, batch)
            if (progress := leader.progress.get(sender)) is not None:
                progress.proposed_indexes.append(index)
                leader.forwarded_entries.append((index, sender))

    def _free_slots(self, leader: Leader, sender: NodeId) -> int:
        """Return how many more batches of ``sender`` may wait."""
        return self._core.limits.max_backlog_batches - sum(each == sender for each, _ in leader.backlog)
