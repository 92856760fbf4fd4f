"""Splitting of values into batches that are limited by count and by size."""

from collections.abc import Callable, Iterable, Iterator


def split_into_batches[T](
    values: Iterable[T], size_of: Callable[[T], int], max_count: int, max_bytes: int
) -> Iterator[list[T]]:
    """Yield the values in order, in batches within both limits. An oversized value gets its own batch."""
    batch: list[T] = []
    batch_bytes = 0
    for value in values:
        value_bytes = size_of(value)
        if batch and (len(batch) == max_count or batch_bytes + value_bytes > max_bytes):
            yield batch
            batch = []
            batch_bytes = 0
        batch.append(value)
        batch_bytes += value_bytes
    if batch:
        yield batch
