"""Tests for which readers of the log delay the erasure of purged values."""

from types import SimpleNamespace
from typing import Any

from raftkv.consensus.types import Index
from raftkv.server.snapshots.backup_position import BackupPosition
from raftkv.server.snapshots.retention import STALL_TIMEOUT_S


class Node:
    def __init__(self) -> None:
        self.now_s = 0.0
        self.peers: list[Any] = []
        self.position = BackupPosition(lambda: self.now_s, lambda: self.peers)

    def serve(self, *excerpts: tuple[int, int]) -> None:
        for after, last in excerpts:
            self.position.record_excerpt(Index(after), Index(last))

    def hear(self, status: dict[str, Any] | None, age_s: float = 0) -> None:
        self.peers.append(SimpleNamespace(status=status, status_age_ms=1000 * age_s))

    def waits_for(self, index: int) -> bool:
        return self.position.needs_entry(Index(index))


def test_backup_needs_an_entry_until_it_asks_for_later_ones() -> None:
    node = Node()
    node.serve((3, 5), (5, 9))
    assert node.waits_for(9)
    assert not node.waits_for(5)
    node.serve((9, 9))
    assert not node.waits_for(9)


def test_reader_that_always_starts_over_is_no_backup() -> None:
    node = Node()
    node.serve((3, 5), (3, 9), (3, 9))
    assert not node.waits_for(9)
    assert node.position.status_fields() == {}


def test_backup_that_retries_is_remembered_until_it_stops() -> None:
    node = Node()
    node.serve((5, 5))
    for last in range(6, 100):
        node.now_s += 1
        node.serve((5, last))
    assert node.waits_for(6)
    node.now_s += STALL_TIMEOUT_S
    assert not node.waits_for(6)


def test_backup_is_followed_to_another_node() -> None:
    node, other = Node(), Node()
    node.serve((5, 5))
    node.now_s += 10
    other.serve((7, 7))
    node.hear(other.position.status_fields())
    assert not node.waits_for(7)
    assert node.waits_for(8)


def test_outdated_and_invalid_reports_are_ignored() -> None:
    node = Node()
    node.hear({"backup_position": 1}, age_s=STALL_TIMEOUT_S)
    node.hear({"backup_position": "1"})
    node.hear({})
    node.hear(None)
    assert not node.waits_for(2)
