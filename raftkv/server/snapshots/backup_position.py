"""Tracks how far a continuous backup has stored the cluster's log, so that a purge leaves it no gap.

A backup reads from one node, and turns to another if that one fails. So each node tells its peers, in its
status report, what the backup has last requested.
"""

from collections import deque
from collections.abc import Callable, Sequence
from math import inf

from raftkv.consensus.types import Index
from raftkv.replica.interfaces import PeerView
from raftkv.server.snapshots.retention import STALL_TIMEOUT_S

_POSITION_FIELD = "backup_position"

# A backup that has read from this node within this time hasn't moved on to another.
_ACTIVE_S = 5.0

# Other readers may get this many excerpts between two requests of the backup.
_REMEMBERED_EXCERPTS = 8


class BackupPosition:
    """The index after which a continuous backup has last requested the log, from any node.

    Only a reader that continues where an excerpt has ended counts as a backup. Someone who just looks whether
    the log still has a purged value mustn't delay its removal.
    """

    def __init__(self, clock: Callable[[], float], get_peers: Callable[[], Sequence[PeerView]]) -> None:
        """``clock`` returns the time in seconds."""
        self._clock = clock
        self._get_peers = get_peers
        self._excerpt_ends: deque[Index] = deque(maxlen=_REMEMBERED_EXCERPTS)
        self._index: Index | None = None
        self._requested_at_s = -inf

    def record_excerpt(self, after_index: Index, last_index: Index) -> None:
        """Record that a client has read the entries after ``after_index``, up to ``last_index``."""
        self._excerpt_ends.append(last_index)
        if after_index == self._index or after_index in self._excerpt_ends:
            self._index = after_index
            self._requested_at_s = self._clock()

    def status_fields(self) -> dict[str, int]:
        """Return the fields for the status report to peers."""
        if self._index is None or self._clock() - self._requested_at_s >= STALL_TIMEOUT_S:
            return {}
        return {_POSITION_FIELD: self._index}

    def needs_entry(self, index: Index) -> bool:
        """Return whether a backup that was seen recently has yet to store the entry at ``index``."""
        if self._index is not None and self._clock() - self._requested_at_s < _ACTIVE_S:
            return self._index < index
        peer_reports = [
            peer.status
            for peer in self._get_peers()
            if peer.status is not None and (peer.status_age_ms or 0) < STALL_TIMEOUT_S * 1000
        ]
        positions = [report.get(_POSITION_FIELD) for report in (self.status_fields(), *peer_reports)]
        # The lower positions are those of the nodes that the backup has left.
        return max((position for position in positions if type(position) is int), default=index) < index
