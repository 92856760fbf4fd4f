"""Finds the stored element that each element of a list was read from.

A validator or a set may have sorted, dropped or added elements, and the class may have respelled or replaced
their values. So elements are told apart by those of their values that the class has only rearranged.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Hashable, Iterator
from contextlib import suppress
from datetime import datetime
from typing import Any

import msgspec

from raftkv.client.transact.merge.parts import list_slots
from raftkv.client.values.models import FieldPath


def align_elements(written: list[Any], stored: list[Any]) -> dict[int, int]:
    """Return the stored index of each element. Those that nothing tells apart keep their order."""
    if not written or written == stored:
        return {index: index for index in range(len(written))}
    keys: list[tuple[Hashable, ...]] = [()] * (len(written) + len(stored))
    for column in _list_columns([*written, *stored]):
        refined = [(*key, each) for key, each in zip(keys, column, strict=True)]
        written_keys, stored_keys = Counter(refined[: len(written)]), Counter(refined[len(written) :])
        if written_keys <= stored_keys or stored_keys <= written_keys:
            keys = refined
            if len(written_keys) == len(written) and len(stored_keys) == len(stored):
                break

    indexes = defaultdict[Hashable, deque[int]](deque)
    for index, key in enumerate(keys[len(written) :]):
        indexes[key].append(index)
    return {index: indexes[key].popleft() for index, key in enumerate(keys[: len(written)]) if indexes[key]}


def _list_columns(elements: list[Any]) -> Iterator[list[Hashable]]:
    """Yield the elements' values for each scalar of the first one, as they are spelled, and normalized.

    An id comes first, and other numbers last, because a validator may have numbered the elements again.
    """
    scalars = dict(_list_scalars(elements[0], ()))
    for path in sorted(scalars, key=lambda path: (path != ("id",), type(scalars[path]) is not str)):
        column = [_get_scalar(element, path) for element in elements]
        yield column
        yield [_normalize(each) if type(each) is str else each for each in column]


def _list_scalars(document: Any, path: FieldPath) -> Iterator[tuple[FieldPath, object]]:
    if type(document) in (dict, list):
        for slot, part in list_slots(document).items():
            yield from _list_scalars(part, (*path, slot))
    else:
        yield path, document


def _get_scalar(document: Any, path: FieldPath) -> Hashable:
    """Return the scalar at a path, with a number as text, or None if there is none."""
    try:
        for slot in path:
            document = document[slot]
    except LookupError, TypeError:
        return None
    if type(document) is msgspec.Raw:
        return bytes(document).decode()
    return None if type(document) in (dict, list) else document


def _normalize(text: str) -> Hashable:
    """Return the same value for the usual spellings of a number, a time, a UUID or a name."""
    for parse in (float, datetime.fromisoformat):
        with suppress(ValueError):
            return parse(text)
    return text.strip().casefold().replace("-", "")
