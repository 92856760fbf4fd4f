"""Decides how much of the log a leader retains in memory for lagging members.

Without retention, a member on a slow link might never catch up: by the time its snapshot arrived, the entries
after that snapshot would have been compacted.

Entries are retained only for a member that is making progress: it is receiving or installing a snapshot, or
its acknowledged index has changed within ``STALL_TIMEOUT_S``. That index is sampled during compaction. A
disconnected member's acknowledgements don't count, because it may never come back.

In the same way, every node retains entries for each continuous backup that reads its log.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

from raftkv.consensus.roles import Leader, Role
from raftkv.consensus.types import Index, NodeId

STALL_TIMEOUT_S = 60.0

# How long both nodes keep an interrupted snapshot transfer.
RESUME_TIMEOUT_S = 60.0

# A node forgets the continuous backups beyond this number, beginning with the one that is silent longest.
MAX_TRACKED_BACKUPS = 32


@dataclass(slots=True, eq=False)
class _SnapshotTransferRetention:
    """Keeps the entries after ``index`` while ``peer`` receives and installs a snapshot up to that index."""

    peer: NodeId
    index: Index
    # When the retention ends. Infinite until the snapshot has been sent.
    expires_at_s: float = float("inf")


class _AckProgress(NamedTuple):
    """The index that a member or a backup has acknowledged, and when that index last changed."""

    acked_index: Index
    changed_at_s: float

    def is_recent(self, now_s: float) -> bool:
        return now_s - self.changed_at_s < STALL_TIMEOUT_S


class LogRetention:
    """Tracks the progress of members and continuous backups, to find the entries they still need."""

    def __init__(self, clock: Callable[[], float]) -> None:
        """``clock`` returns the time in seconds."""
        self._clock = clock
        self._snapshot_holds: list[_SnapshotTransferRetention] = []
        self._last_progress: dict[NodeId, _AckProgress] = {}
        # By backup id, in the order of their last requests.
        self._backup_progress: dict[str, _AckProgress] = {}

    def record_backup_progress(self, backup_id: str, index: Index) -> None:
        """Record that a continuous backup has requested the entries after ``index``."""
        progress = self._backup_progress.pop(backup_id, None)
        if progress is None or progress.acked_index != index:
            progress = _AckProgress(index, self._clock())
        self._backup_progress[backup_id] = progress
        if len(self._backup_progress) > MAX_TRACKED_BACKUPS:
            del self._backup_progress[next(iter(self._backup_progress))]

    @contextmanager
    def retain_while_sending(self, peer: NodeId, index: Index) -> Iterator[None]:
        """Retain the entries after ``index`` while a snapshot up to that index is sent to ``peer``.

        An exception in the block means that the snapshot didn't arrive, and ends the retention. Otherwise,
        the retention lasts for up to ``STALL_TIMEOUT_S`` more, so that the peer can install the snapshot.
        """
        retention = _SnapshotTransferRetention(peer, index)
        self._snapshot_holds.append(retention)
        try:
            yield
        except BaseException:
            self._snapshot_holds.remove(retention)
            raise
        retention.expires_at_s = self._clock() + STALL_TIMEOUT_S

    def refresh_retention_indexes(self, role: Role, log_boundary: Index) -> dict[NodeId, Index]:
        """Return, for each member and backup, the index after which it still needs the log.

        ``log_boundary`` is the index of the last compacted entry. Members that are behind it are omitted,
        because they need a snapshot anyway.
        """
        now_s = self._clock()
        needed_after = self._refresh_member_retention(role, now_s) if isinstance(role, Leader) else {}
        for backup_id, progress in self._backup_progress.items():
            if progress.is_recent(now_s):
                # No member can have such an id.
                needed_after[NodeId(f"(backup {backup_id})")] = progress.acked_index
        return {peer: index for peer, index in needed_after.items() if index >= log_boundary}

    def _refresh_member_retention(self, leader: Leader, now_s: float) -> dict[NodeId, Index]:
        """Record the followers' progress, and return the index after which each active one needs the log."""
        needed_after: dict[NodeId, Index] = {}
        for peer, follower in leader.progress.items():
            previous = self._last_progress.get(peer)
            if previous is None or previous.acked_index != follower.match_index:
                self._last_progress[peer] = _AckProgress(follower.match_index, now_s)
            if follower.health.has_responded and self._last_progress[peer].is_recent(now_s):
                needed_after[peer] = follower.match_index
        self._snapshot_holds = [
            retention for retention in self._snapshot_holds if now_s < retention.expires_at_s
        ]
        # Until a peer has installed its snapshot, it needs the entries after that snapshot.
        for retention in self._snapshot_holds:
            recipient = leader.progress.get(retention.peer)
            is_installed = recipient is not None and recipient.match_index >= retention.index
            if not is_installed:
                needed_after[retention.peer] = retention.index
        return needed_after
