"""Long work in *slices* of a few milliseconds, between which the node does other things (decision 17).

Such work is a generator that yields at the end of each slice. Its result never depends on where the slices
end, so nodes needn't agree on that. Whenever it yields, readers must find the store at a whole revision.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from itertools import islice
from typing import TypeVar, cast

T = TypeVar("T")

Sliced = Generator[None, None, T]

# This many rows are changed in one slice.
SLICE_ROWS = 500


def run_to_completion(work: Sliced[T]) -> T:
    """Do all slices of ``work``, and return its result."""
    try:
        while True:
            next(work)
    except StopIteration as done:
        return cast(T, done.value)


def batched(items: Iterable[T], size: int) -> Iterator[list[T]]:
    """Lists of ``size`` items; the last one may be shorter. Python 3.11 lacks ``itertools.batched``."""
    rest = iter(items)
    while some := list(islice(rest, size)):
        yield some
