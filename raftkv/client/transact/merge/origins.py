"""What was stored for each object that a class has read, and what the class has skipped there."""

from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, NamedTuple

from raftkv.client.transact.merge.alignment import align_elements
from raftkv.client.transact.merge.parts import (
    Part,
    Slot,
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


class _Names(NamedTuple):
    """How a model's stored names relate to those that it writes. Origins share this, and only read it."""

    stored_slots: dict[Slot, Slot]
    # The attribute and the stored name of each.
    excluded: list[tuple[str, str]]
    unknown: list[str]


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
            yield from part.walk() if part.parts else (part,)


def trace_origin(base: Part, stored: Any, *, is_element: bool = False) -> Origin:
    """Compare what was stored with what the class has made of it."""
    if _is_wrapped_in_list(base, stored):
        stored = [stored]
    elif type(stored) is not type(base.document):
        # A default or a validator has made this part, so nothing in it was skipped.
        stored = base.document
    origin = Origin(base, stored, is_element)
    if base.kind is list:
        origin.stored_slots = align_elements(base.document, stored)
    elif type(stored) is list:
        origin.stored_slots = {index: index for index in range(min(len(base.document), len(stored)))}
        origin.unknown = dict(list(enumerate(stored))[len(list_array_slots(base.kind)) :])
    elif base.kind is dict:
        _trace_mapping(origin)
    else:
        _trace_model(origin)
    stored_parts = list_slots(stored) if base.parts else {}
    for slot, part in base.parts.items():
        stored_part = stored_parts.get(origin.stored_slots.get(slot))
        origin.parts[slot] = trace_origin(part, stored_part, is_element=base.kind is list)
    return origin


def _is_wrapped_in_list(base: Part, stored: Any) -> bool:
    """Return whether a validator has accepted one object in place of a list."""
    if base.kind is not list or len(base.document) != 1:
        return False
    (element,) = base.document
    return type(stored) is type(element) is dict and not stored.keys().isdisjoint(element)


def _trace_mapping(origin: Origin) -> None:
    written, stored = origin.base.document, origin.stored
    if origin.base.value is not None and len(written) == len(stored) and written.keys() != stored.keys():
        # The keys were converted, as from "01" to 1.
        names, stored_names = list(written), list(stored)
        indexes = align_elements(names, stored_names)
        origin.stored_slots = {names[index]: stored_names[other] for index, other in indexes.items()}
        return
    origin.stored_slots = {name: name for name in written if name in stored}
    # A ``TypedDict`` skips the names that it doesn't have.
    origin.unknown = {name: part for name, part in stored.items() if name not in written}


def _trace_model(origin: Origin) -> None:
    base, stored = origin.base, origin.stored
    origin.stored_slots, excluded, unknown = _compare_names(base.kind, tuple(base.document), tuple(stored))
    for attribute, name in excluded:
        value = deepcopy(getattr(base.value, attribute, None))
        origin.excluded[name] = ExcludedField(attribute, value, stored[name])
    origin.unknown = {name: stored[name] for name in unknown}


# The elements of a list mostly have the same names. The cache is small, because it holds users' data.
@lru_cache(maxsize=64)
def _compare_names(kind: Any, written_names: tuple[str, ...], stored_names: tuple[str, ...]) -> _Names:
    written, stored = dict.fromkeys(written_names), set(stored_names)
    stored_slots = {name: name for name in written if name in stored}
    excluded = []
    output_names = map_output_names(kind, written)
    # A computed field isn't kept, because it would become stale.
    known = {*written, *list_computed_names(kind)}
    for attribute, input_names in list_input_names(kind).items():
        known.update(input_names)
        stored_name = next((name for name in input_names if name in stored), None)
        if stored_name is None:
            continue
        if output_names[attribute] in written:
            stored_slots[output_names[attribute]] = stored_name
        else:
            excluded.append((attribute, stored_name))
    return _Names(stored_slots, excluded, [name for name in stored_names if name not in known])
