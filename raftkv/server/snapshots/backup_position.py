"""Tracks how far the continuous backups have stored the cluster's log, so that a purge leaves them no gap.

A backup reads from one node, and turns to another if that one fails. So each node tells its peers, in its
status report, what each backup has last requested. Backups send an id, because their positions can't tell a
backup that has moved on from one that has stalled while another continues.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from raftkv.consensus.types import Index
from raftkv.replica.interfaces import PeerView
from raftkv.server.snapshots.retention import MAX_TRACKED_BACKUPS, STALL_TIMEOUT_S

_POSITIONS_FIELD = "backup_positions"

# The id that all readers without an id share.
_NO_ID = ""

# Other readers may get this many excerpts between two requests of a backup without an id.
_REMEMBERED_EXCERPTS = 8


class _LogRequest(NamedTuple):
    after_index: Index
    requested_at_s: float


class BackupPositions:
    """The index after which each continuous backup has last requested the log, from any node.

    A reader without an id counts as a backup only if it continues where an excerpt has ended. Someone who
    just looks whether the log still has a purged value mustn't delay its removal.
    """

    def __init__(self, clock: Callable[[], float], get_peers: Callable[[], Sequence[PeerView]]) -> None:
        """``clock`` returns the time in seconds."""
        self._clock = clock
        self._get_peers = get_peers
        self._excerpt_ends: deque[Index] = deque(maxlen=_REMEMBERED_EXCERPTS)
        # Each backup's last request at this node, by id, oldest first.
        self._requests: dict[str, _LogRequest] = {}

    def record_excerpt(self, backup_id: str, after_index: Index, last_index: Index) -> None:
        """Record that a client has read the entries after ``after_index``, up to ``last_index``."""
        if backup_id == _NO_ID:
            self._excerpt_ends.append(last_index)
            is_retry = _NO_ID in self._requests and self._requests[_NO_ID].after_index == after_index
            if not is_retry and after_index not in self._excerpt_ends:
                return
        self._requests.pop(backup_id, None)
        self._requests[backup_id] = _LogRequest(after_index, self._clock())
        if len(self._requests) > MAX_TRACKED_BACKUPS:
            del self._requests[next(iter(self._requests))]

    def status_fields(self) -> dict[str, Any]:
        """Return the fields for the status report to peers."""
        positions = {
            backup_id: request.after_index
            for backup_id, request in self._requests.items()
            if self._clock() - request.requested_at_s < STALL_TIMEOUT_S
        }
        return {_POSITIONS_FIELD: positions} if positions else {}

    def needs_entry(self, index: Index) -> bool:
        """Return whether any backup that was seen recently has yet to store the entry at ``index``."""
        peer_reports = [
            peer.status
            for peer in self._get_peers()
            if peer.status is not None and (peer.status_age_ms or 0) < STALL_TIMEOUT_S * 1000
        ]
        positions: dict[str, int] = {}
        for report in (self.status_fields(), *peer_reports):
            for backup_id, position in _parse_positions(report).items():
                # A backup's lower positions are those at the nodes that it has left.
                positions[backup_id] = max(position, positions.get(backup_id, position))
        return any(position < index for position in positions.values())


def _parse_positions(report: Mapping[str, Any]) -> dict[str, int]:
    positions = report.get(_POSITIONS_FIELD)
    if not isinstance(positions, dict):
        return {}
    return {backup_id: position for backup_id, position in positions.items() if type(position) is int}
