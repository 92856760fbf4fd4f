"""Splitting of values into batches."""

import pytest

from raftkv.base.batches import split_into_batches


@pytest.mark.parametrize(
    ("sizes", "batches"),
    [
        ([], []),
        ([1, 1, 1, 1], [[1, 1, 1], [1]]),
        ([4, 6, 1, 9, 1], [[4, 6], [1, 9], [1]]),
        ([11, 1, 11, 0], [[11], [1], [11], [0]]),
    ],
)
def test_only_a_single_value_may_exceed_a_limit(sizes: list[int], batches: list[list[int]]) -> None:
    assert list(split_into_batches(sizes, int, max_count=3, max_bytes=10)) == batches
