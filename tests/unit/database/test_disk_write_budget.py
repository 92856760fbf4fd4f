"""Tests for ``DiskWriteBudget``, which limits writes between checks of free disk space."""

import pytest

from raftkv.database.write_admission import DiskWriteBudget


def consume_repeatedly(space: DiskWriteBudget, size_bytes: int, tries: int) -> int:
    return sum(size_bytes for _ in range(tries) if space.try_consume(size_bytes))


def test_budget_is_unlimited_before_first_refill() -> None:
    assert consume_repeatedly(DiskWriteBudget(), 1 << 30, 100) == 100 << 30


@pytest.mark.parametrize("nodes", [1, 3, 5])
def test_write_burst_on_all_nodes_fills_free_disk_space_with_bounded_overshoot(nodes: int) -> None:
    """Each round offers far more than fits. Each byte is stored three times, and free space data is stale."""
    free_bytes = before_bytes = 20_000_000
    spaces = [DiskWriteBudget() for _ in range(nodes)]
    for _ in range(100):
        for space in spaces:
            space.refill(before_bytes, nodes, 0, is_freeing=False)
        before_bytes = free_bytes
        free_bytes -= 3 * sum(consume_repeatedly(space, 10_000, 600) for space in spaces)
        assert free_bytes > -nodes * 100_000, "but for the last value of each node"
    assert free_bytes < 1_000_000, "nearly all of it can be used"


def test_refill_subtracts_pending_writes_from_budget() -> None:
    space = DiskWriteBudget()
    space.refill(36_000, 3, 700, is_freeing=False)
    assert consume_repeatedly(space, 100, 100) == 300
    space.refill(36_000, 3, 1_000, is_freeing=False)
    assert not space.try_consume(1)
    assert space.may_grow


def test_oversized_write_is_admitted_then_blocks_writes_for_several_refills() -> None:
    space = DiskWriteBudget()
    space.refill(36_000, 3, 0, is_freeing=False)
    assert space.try_consume(5_000)
    for _ in range(4):
        assert not space.try_consume(1)
        assert space.may_grow
        space.refill(36_000, 3, 0, is_freeing=False)
    assert space.try_consume(1)
    assert not space.try_consume(5_000)


@pytest.mark.parametrize("is_freeing", [False, True])
def test_full_disk_rejects_writes_and_budget_may_grow_only_while_freeing_space(is_freeing: bool) -> None:
    space = DiskWriteBudget()
    space.refill(0, 3, 0, is_freeing=is_freeing)
    assert not space.try_consume(1)
    assert space.may_grow is is_freeing
