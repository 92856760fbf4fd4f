"""Tests for which readers of the log delay the erasure of purged values."""

from types import SimpleNamespace
from typing import Any

from raftkv.consensus.types import Index
from raftkv.server.snapshots.backup_position import BackupPositions
from raftkv.server.snapshots.retention import MAX_TRACKED_BACKUPS, STALL_TIMEOUT_S


class Node:
    def __init__(self) -> None:
        self.now_s = 0.0
        self.peers: list[Any] = []
        self.position = BackupPositions(lambda: self.now_s, lambda: self.peers)

    def serve(self, *excerpts: tuple[int, int], to: str = "") -> None:
        for after, last in excerpts:
            self.position.record_excerpt(to, Index(after), Index(last))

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
    node.hear({"backup_positions": {"a": 1}}, age_s=STALL_TIMEOUT_S)
    node.hear({"backup_positions": {"a": "1"}})
    node.hear({"backup_positions": [1]})
    node.hear({})
    node.hear(None)
    assert not node.waits_for(2)


def test_slowest_backup_is_waited_for_at_every_node_until_it_is_silent_too_long() -> None:
    node, other = Node(), Node()
    node.serve((5, 5), to="slow")
    node.serve((5, 5), (5, 9), (9, 9), to="fast")
    other.serve((9, 9), to="fast")
    other.hear(node.position.status_fields())
    assert node.waits_for(6)
    assert other.waits_for(6)
    node.now_s += STALL_TIMEOUT_S
    node.serve((9, 9), to="fast")
    assert not node.waits_for(9)


def test_backup_with_id_is_followed_to_another_node() -> None:
    node, other = Node(), Node()
    node.serve((5, 5), to="moved")
    other.serve((5, 9), (9, 9), to="moved")
    node.hear(other.position.status_fields())
    assert not node.waits_for(9)
    assert node.waits_for(10)


def test_report_has_a_limited_number_of_backups() -> None:
    node = Node()
    for number in range(100):
        node.serve((5, 5), to="steady")
        node.serve((9, 9), to=str(number))
    assert len(node.position.status_fields()["backup_positions"]) == MAX_TRACKED_BACKUPS
    assert node.waits_for(6)
