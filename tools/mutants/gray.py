"""Safeguards against gray failures, taken out. See ``table.py``."""

from __future__ import annotations

from typing import Any

from raftkv.consensus.core import RaftState
from raftkv.consensus.health import LocalHealthTracker
from raftkv.consensus.messages import Message
from raftkv.consensus.progress import Progress
from raftkv.consensus.step_down import StepDownPolicy
from raftkv.consensus.types import Entry, Index, NodeId
from raftkv.server.monitors import disk_space
from raftkv.server.monitors.disk_space import LocalDiskSpace
from raftkv.storage.datadir import DiskSpaceReserve

Patch = tuple[Any, str, Any]


def _never(*_: Any, **__: Any) -> bool:
    return False


def _always(*_: Any) -> bool:
    return True


def _one_connection() -> Patch:
    """Large messages go with all others."""
    original = RaftState.send

    def send(self: RaftState, receiver: NodeId, message: Message, *, bulk: bool = False) -> None:
        original(self, receiver, message)

    return RaftState, "send", send


def _small_ones_overtake() -> Patch:
    """Only what is too much at the moment goes in bulk, not what follows it."""
    original = Progress.route_and_record_append

    def sent(self: Progress, entries: tuple[Entry, ...], max_urgent_bytes: int) -> bool:
        self.last_bulk_index = Index(0)
        return original(self, entries, max_urgent_bytes)

    return Progress, "route_and_record_append", sent


def _at_once(self: Progress, entries: object, max_urgent_bytes: int) -> bool:
    """What goes in bulk doesn't wait for what is under way beside heartbeats."""
    self.last_urgent_index = Index(0)
    return False


def _forget_all(self: Progress, boundary: Index) -> None:
    """Each copy of what a follower asked for is appended, though the first is on its way."""
    self.forwarded_indexes.clear()


def _own_free_bytes(voters: object, me: object, own: LocalDiskSpace, views: object) -> float:
    """A node with a full disk takes no writes, whatever the others have."""
    return own.bytes_until_low


ALL: dict[str, Patch] = {
    "a hung disk isn't noticed": (LocalHealthTracker, "is_disk_stalled", _never),
    "a leader resigns though no other can lead": (StepDownPolicy, "_has_healthy_quorum", _always),
    "heartbeats wait behind large entries": _one_connection(),
    "small entries overtake large ones": _small_ones_overtake(),
    "large entries overtake small ones": (Progress, "defer_to_preserve_order", _at_once),
    "a leader appends copies of what it has": (Progress, "prune_forwarded_indexes", _forget_all),
    "a leader stays though its disk is nearly full": (LocalDiskSpace, "is_low", property(_never)),
    "a full disk is a full cluster": (disk_space, "majority_free_bytes", _own_free_bytes),
    "no room is kept for a full disk": (DiskSpaceReserve, "release_one_file", _never),
}
