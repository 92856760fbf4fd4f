"""How much clients may write before a node looks at the disks again."""

from __future__ import annotations

import pytest

from raftkv.database.database import DiskWriteBudget


def taken_bytes(space: DiskWriteBudget, size_bytes: int, tries: int) -> int:
    return sum(size_bytes for _ in range(tries) if space.try_consume(size_bytes))


def test_nothing_is_limited_before_the_first_look() -> None:
    assert taken_bytes(DiskWriteBudget(), 1 << 30, 100) == 100 << 30


@pytest.mark.parametrize("nodes", [1, 3, 5])
def test_a_burst_through_all_nodes_never_takes_more_than_is_free(nodes: int) -> None:
    """Far more is offered in each round; each byte is stored three times, and each look is late."""
    free_bytes = before_bytes = 20_000_000
    spaces = [DiskWriteBudget() for _ in range(nodes)]
    for _ in range(100):
        for space in spaces:
            space.refill(before_bytes, nodes, 0, is_freeing=False)
        before_bytes = free_bytes
        free_bytes -= 3 * sum(taken_bytes(space, 10_000, 600) for space in spaces)
        assert free_bytes > -nodes * 100_000, "but for the last value of each node"
    assert free_bytes < 1_000_000, "nearly all of it can be used"


def test_what_is_not_written_yet_counts() -> None:
    space = DiskWriteBudget()
    space.refill(36_000, 3, 700, is_freeing=False)
    assert taken_bytes(space, 100, 100) == 300
    space.refill(36_000, 3, 1_000, is_freeing=False)
    assert not space.try_consume(1)
    assert space.may_grow


def test_a_value_larger_than_the_share_goes_alone() -> None:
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
def test_full_disks_take_nothing(is_freeing: bool) -> None:
    space = DiskWriteBudget()
    space.refill(0, 3, 0, is_freeing=is_freeing)
    assert not space.try_consume(1)
    assert space.may_grow is is_freeing
