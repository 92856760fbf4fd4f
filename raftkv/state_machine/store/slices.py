"""Splits long-running work into time slices of a few milliseconds, to keep the node responsive.

The work is a generator that yields at the end of each slice (docs/internals/design.md#the-work-budget). Its
result never depends on the slice boundaries, so nodes don't need to agree on them. At every yield, readers
must see the store at a complete revision.
"""

from collections.abc import Generator, Iterable, Iterator
from itertools import islice
from typing import cast

# A generator that yields after each slice, and finally returns a ``T``.
type Sliced[T] = Generator[None, None, T]

# The number of rows (stored keys) that one slice changes.
SLICE_ROWS = 500


def run_to_completion[T](work: Sliced[T]) -> T:
    """Run all slices of ``work`` without pausing, and return its result."""
    try:
        while True:
            next(work)
    except StopIteration as stop:
        return cast(T, stop.value)


def batched[T](items: Iterable[T], size: int) -> Iterator[list[T]]:
    """Yield lists of ``size`` items; the last may be shorter. ``itertools.batched`` would yield tuples."""
    iterator = iter(items)
    while batch := list(islice(iterator, size)):
        yield batch
