"""What was stored for each object that a class has read, and what the class has skipped there."""

from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from raftkv.client.transact.merge.parts import (
    Part,
    Slot,
    encode_document,
    list_array_slots,
    list_computed_names,
    list_input_names,
    list_slots,
    map_output_names,
)


class ExcludedField(NamedTuple):
    """A stored field that the class has read, but leaves out of its output."""

    attribute: str
    value: object
    stored: Any


@dataclass(slots=True, eq=False)
class Origin:
    """An object or array as it was read.

    Attributes:
        base: What the class made of it.
        stored: The stored JSON.
        stored_slots: For each slot of ``base`` that was stored, its slot in ``stored``.
        is_element: Whether it is in a list, where its position doesn't identify it.
        unknown: The stored fields that the class doesn't know.
        excluded: The stored fields that the class doesn't write, by their stored names.
        parts: The origins of the objects and arrays within, by their slots in ``base``.
    """

    base: Part
    stored: Any
    is_element: bool
    stored_slots: dict[Slot, Slot] = field(default_factory=dict)
    unknown: dict[Slot, Any] = field(default_factory=dict)
    excluded: dict[str, ExcludedField] = field(default_factory=dict)
    parts: dict[Slot, Origin] = field(default_factory=dict)

    def walk(self) -> Iterator[Origin]:
        yield self
        for part in self.parts.values():
            yield from part.walk()


def trace_origin(base: Part, stored: Any, *, is_element: bool = False) -> Origin:
    """Compare what was stored with what the class has made of it."""
    if type(stored) is not type(base.document):
        # A default or a validator has made this part, so nothing in it was skipped.
        stored = base.document
    origin = Origin(base, stored, is_element)
    if base.kind is list:
        origin.stored_slots = _align_elements(base.document, stored)
    elif type(stored) is list:
        origin.stored_slots = {index: index for index in range(min(len(base.document), len(stored)))}
        origin.unknown = dict(list(enumerate(stored))[len(list_array_slots(base.kind)) :])
    elif base.kind is dict:
        _trace_mapping(origin)
    else:
        _trace_model(origin)
    stored_parts = list_slots(stored)
    for slot, part in base.parts.items():
        stored_part = stored_parts.get(origin.stored_slots.get(slot))
        origin.parts[slot] = trace_origin(part, stored_part, is_element=base.kind is list)
    return origin


def _trace_mapping(origin: Origin) -> None:
    written, stored = origin.base.document, origin.stored
    if len(written) == len(stored) and written.keys() != stored.keys():
        # The keys were converted, as from "01" to 1.
        origin.stored_slots = dict(zip(written, stored, strict=True))
        return
    origin.stored_slots = {name: name for name in written if name in stored}
    # A ``TypedDict`` skips the names that it doesn't have.
    origin.unknown = {name: part for name, part in stored.items() if name not in written}


def _trace_model(origin: Origin) -> None:
    base, stored = origin.base, origin.stored
    origin.stored_slots = {name: name for name in base.document if name in stored}
    output_names = map_output_names(base.kind, base.document)
    # A computed field isn't kept, because it would become stale.
    known = {*base.document, *list_computed_names(base.kind)}
    for attribute, input_names in list_input_names(base.kind).items():
        known.update(input_names)
        stored_name = next((name for name in input_names if name in stored), None)
        if stored_name is None:
            continue
        if output_names[attribute] in base.document:
            origin.stored_slots[output_names[attribute]] = stored_name
        else:
            value = deepcopy(getattr(base.value, attribute, None))
            origin.excluded[stored_name] = ExcludedField(attribute, value, stored[stored_name])
    origin.unknown = {name: part for name, part in stored.items() if name not in known}


def _align_elements(written: list[Any], stored: list[Any]) -> dict[int, int]:
    """Return the stored index of each element. A validator or a set may have sorted or dropped some.

    Elements are told apart by those fields whose values the class has only rearranged, not converted.
    """
    written_objects = [each if type(each) is dict else {} for each in written]
    stored_objects = [each if type(each) is dict else {} for each in stored]
    columns = []
    for name in written_objects[0] if written_objects else ():
        written_column = [encode_document(each.get(name)) for each in written_objects]
        stored_column = [encode_document(each.get(name)) for each in stored_objects]
        if Counter(written_column) <= Counter(stored_column):
            columns.append((written_column, stored_column))

    indexes = defaultdict[tuple[bytes, ...], deque[int]](deque)
    for index in range(len(stored)):
        indexes[tuple(column[index] for _, column in columns)].append(index)
    candidates = (indexes[tuple(column[index] for column, _ in columns)] for index in range(len(written)))
    return {index: each.popleft() for index, each in enumerate(candidates) if each}
