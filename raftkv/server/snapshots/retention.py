"""Decides which part of the log a leader keeps in memory for members that are behind. Otherwise, a member on
a slow link would never catch up: when its snapshot has arrived, the entries after it would be gone.

A member counts while it makes progress: it is receiving a snapshot, or has acknowledged new entries within
``STALL_TIMEOUT_S``. A disconnected member doesn't, because it may never come back.

Every node does the same for the continuous backup that has last read its log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from raftkv.consensus.roles import Leader, Role
from raftkv.consensus.types import Index, NodeId

STALL_TIMEOUT_S = 60.0

# No member can have this name.
BACKUP_PEER_ID = NodeId("(backup)")


@dataclass(slots=True, eq=False)
class _InflightSnapshot:
    """A snapshot up to ``index`` that is being sent, or that ``peer`` has yet to install."""

    peer: NodeId
    index: Index
    expires_s: float = float("inf")


class LogRetention:
    def __init__(self, clock: Callable[[], float]) -> None:
        """``clock`` returns the time in seconds."""
        self._clock = clock
        self._inflight: list[_InflightSnapshot] = []

        # The index that each member has acknowledged, and when that index last changed.
        self._last_progress: dict[NodeId, tuple[Index, float]] = {}

    def record_backup_progress(self, index: Index) -> None:
        """Record that a continuous backup has asked for the entries after ``index``."""
        if BACKUP_PEER_ID not in self._last_progress or self._last_progress[BACKUP_PEER_ID][0] != index:
            self._last_progress[BACKUP_PEER_ID] = index, self._clock()

    @contextmanager
    def retain_while_sending(self, peer: NodeId, index: Index) -> Iterator[None]:
        """Wraps sending ``peer`` a snapshot up to ``index``. An exception means that it didn't arrive."""
        sent = _InflightSnapshot(peer, index)
        self._inflight.append(sent)
        try:
            yield
        except BaseException:
            self._inflight.remove(sent)
            raise
        sent.expires_s = self._clock() + STALL_TIMEOUT_S

    def retention_indexes(self, role: Role, begin: Index) -> dict[NodeId, Index]:
        """Return the index after which each member needs the log, unless it needs a snapshot anyway."""
        now_s = self._clock()
        needed = self._member_retention_indexes(role, now_s) if isinstance(role, Leader) else {}
        if (
            BACKUP_PEER_ID in self._last_progress
            and now_s - self._last_progress[BACKUP_PEER_ID][1] < STALL_TIMEOUT_S
        ):
            needed[BACKUP_PEER_ID] = self._last_progress[BACKUP_PEER_ID][0]
        return {peer: index for peer, index in needed.items() if index >= begin}

    def _member_retention_indexes(self, role: Leader, now_s: float) -> dict[NodeId, Index]:
        needed: dict[NodeId, Index] = {}
        for peer, progress in role.progress.items():
            index, since_s = self._last_progress.get(peer, (None, now_s))
            if index != progress.match_index:
                since_s = now_s
            self._last_progress[peer] = progress.match_index, since_s
            if progress.has_responded and now_s - since_s < STALL_TIMEOUT_S:
                needed[peer] = progress.match_index
        self._inflight = [sent for sent in self._inflight if now_s < sent.expires_s]
        for sent in self._inflight:
            if sent.peer not in role.progress or role.progress[sent.peer].match_index < sent.index:
                needed[sent.peer] = sent.index
        return needed
