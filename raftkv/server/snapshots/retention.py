"""Decides how much of the log a leader retains in memory for lagging members.

Without retention, a member on a slow link would never catch up: by the time its snapshot arrived, the entries
after that snapshot would have been compacted.

Entries are retained only for a member that is making progress: it is receiving a snapshot, or has
acknowledged new entries within ``STALL_TIMEOUT_S``. Nothing is retained for a disconnected member, because it
may never come back.

In the same way, every node retains entries for the continuous backup that most recently read its log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from raftkv.consensus.roles import Leader, Role
from raftkv.consensus.types import Index, NodeId

STALL_TIMEOUT_S = 60.0

# The pseudo peer id of the continuous backup. No member can have this id.
BACKUP_PEER_ID = NodeId("(backup)")


@dataclass(slots=True, eq=False)
class _InflightSnapshot:
    """A snapshot up to ``index`` that is being sent, or that ``peer`` has yet to install."""

    peer: NodeId
    index: Index
    # When the retention ends. Infinite until the snapshot has been sent.
    expires_at_s: float = float("inf")


class LogRetention:
    """Tracks the progress of members and the continuous backup, to find the entries they still need."""

    def __init__(self, clock: Callable[[], float]) -> None:
        """``clock`` returns the time in seconds."""
        self._clock = clock
        self._inflight: list[_InflightSnapshot] = []

        # The index that each member has acknowledged, and when that index last changed.
        self._last_progress: dict[NodeId, tuple[Index, float]] = {}

    def record_backup_progress(self, index: Index) -> None:
        """Record that a continuous backup has requested the entries after ``index``."""
        last_index, _ = self._last_progress.get(BACKUP_PEER_ID, (None, None))
        if last_index != index:
            self._last_progress[BACKUP_PEER_ID] = index, self._clock()

    @contextmanager
    def retain_while_sending(self, peer: NodeId, index: Index) -> Iterator[None]:
        """Retain the entries after ``index`` while a snapshot up to that index is sent to ``peer``.

        An exception in the block means that the snapshot didn't arrive, and ends the retention. Otherwise,
        the retention lasts for up to ``STALL_TIMEOUT_S`` more, so that the peer can install the snapshot.
        """
        snapshot = _InflightSnapshot(peer, index)
        self._inflight.append(snapshot)
        try:
            yield
        except BaseException:
            self._inflight.remove(snapshot)
            raise
        snapshot.expires_at_s = self._clock() + STALL_TIMEOUT_S

    def retention_indexes(self, role: Role, log_boundary: Index) -> dict[NodeId, Index]:
        """Return, for each member and the backup, the index after which it still needs the log.

        ``log_boundary`` is the index of the last compacted entry. Members that are behind it are omitted,
        because they need a snapshot anyway.
        """
        now_s = self._clock()
        needed = self._member_retention_indexes(role, now_s) if isinstance(role, Leader) else {}
        if BACKUP_PEER_ID in self._last_progress:
            backup_index, since_s = self._last_progress[BACKUP_PEER_ID]
            if now_s - since_s < STALL_TIMEOUT_S:
                needed[BACKUP_PEER_ID] = backup_index
        return {peer: index for peer, index in needed.items() if index >= log_boundary}

    def _member_retention_indexes(self, role: Leader, now_s: float) -> dict[NodeId, Index]:
        """Record the followers' progress, and return the index after which each active one needs the log."""
        needed: dict[NodeId, Index] = {}
        for peer, progress in role.progress.items():
            index, since_s = self._last_progress.get(peer, (None, now_s))
            if index != progress.match_index:
                since_s = now_s
            self._last_progress[peer] = progress.match_index, since_s
            if progress.has_responded and now_s - since_s < STALL_TIMEOUT_S:
                needed[peer] = progress.match_index
        self._inflight = [snapshot for snapshot in self._inflight if now_s < snapshot.expires_at_s]
        # Until a peer has installed its snapshot, it needs the entries after that snapshot.
        for snapshot in self._inflight:
            if (
                snapshot.peer not in role.progress
                or role.progress[snapshot.peer].match_index < snapshot.index
            ):
                needed[snapshot.peer] = snapshot.index
        return needed
