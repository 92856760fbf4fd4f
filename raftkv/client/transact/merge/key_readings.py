"""The types that a transaction has read a key as, and the encoding of a value that it puts there."""

from collections import defaultdict
from collections.abc import Generator, Iterable, Mapping
from contextlib import suppress
from decimal import Decimal
from functools import lru_cache
from typing import Any, NamedTuple, get_origin

import msgspec

from raftkv.client.transact.merge.matching import match_parts
from raftkv.client.transact.merge.origins import Origin, trace_origin
from raftkv.client.transact.merge.parts import (
    Part,
    Slot,
    decode_document,
    encode_document,
    list_slots,
    map_values,
    pair_with_json,
)
from raftkv.client.values.json_values import encode_json, encode_unchecked
from raftkv.client.values.models import CACHED_TYPES, is_model, refuse
from raftkv.client.values.read_back import check_read_back
from raftkv.client.values.same_data import get_origin_class, has_same_data
from raftkv.client.values.type_hints import list_parts


class _Reading(NamedTuple):
    """The result of ``item.json(kind)``. ``origin`` is None if that result can't be written as JSON."""

    kind: Any
    value: object
    origin: Origin | None


class _UnknownField(NamedTuple):
    owner: Part
    slot: Slot
    stored: Any


class KeyReadings:
    """The typed reads of one key in one run of a transaction, if they have skipped or respelled anything."""

    def __init__(self) -> None:
        self._readings: list[_Reading] = []

    def add(self, data: bytes, kind: Any, value: object) -> bool:
        """Note a read, and return whether a put must be merged with it.

        This can't wait for a put, because the function may change ``value`` in place.
        """
        if not (isinstance(value, dict | list | tuple) or is_model(value)):
            return False
        origin = None
        # A class's own serializer may raise anything, which must not fail a read.
        with suppress(Exception):
            if not _has_iterators(kind):
                written = encode_unchecked(value)
                if written == data or not written.startswith((b"{", b"[")):
                    return False
                document, stored = decode_document(written), decode_document(data)
                # Other programs write the same JSON with spaces, escapes or another order.
                if document == stored:
                    return False
                origin = trace_origin(pair_with_json(value, document), stored)
        self._readings.append(_Reading(kind, value, origin))
        return True

    def encode(self, value: object) -> bytes | None:
        """Encode a value with the fields that its class has skipped. Raises like ``encode_json``.

        Returns None if the key wasn't read as the value's class. Such a value replaces all fields.
        """
        readings = [each for each in self._readings if _get_class(each.value) is _get_class(value)]
        if not readings:
            return None
        if isinstance(value, Mapping):
            value = dict(value)
        try:
            data, refusal = encode_json(value), None
        except ValueError as error:
            # The cause may be an excluded field, which the merge adds.
            data, refusal = b"", error
            with suppress(ValueError, RecursionError):
                data = encode_unchecked(value)
            if not data:
                raise
        if not data.startswith((b"{", b"[")):
            return encode_json(value)
        written = pair_with_json(value, decode_document(data))
        kind, read_value, root = readings[0] if len(readings) == 1 else _find_closest(readings, written)
        if root is None:
            refuse((), "replaces a value that its class can't write, and may lose fields of that. Put a dict")

        unknown_fields: list[_UnknownField] = []
        has_excluded = False
        for part, origin in match_parts(written, root).items():
            _restore_spellings(part, origin)
            if origin.excluded:
                has_excluded |= _restore_excluded(part, origin)
            slots = list_slots(part.document) if origin.unknown else {}
            unknown_fields += (
                _UnknownField(part, *each) for each in origin.unknown.items() if each[0] not in slots
            )
        if not (unknown_fields or has_excluded):
            if refusal is not None:
                raise refusal
            return encode_document(written.document)
        if isinstance(read_value, tuple) and isinstance(value, list):
            value = tuple(value)
        return _encode_with_unknown(value, None if is_model(value) else kind, written, unknown_fields)


def _has_iterators(kind: Any) -> bool:
    """pydantic reads an ``Iterable`` as an iterator, which writing it would use up."""
    try:
        return _find_iterators(kind)
    except TypeError:  # ``Annotated`` takes unhashable objects.
        return _find_iterators.__wrapped__(kind)


@lru_cache(maxsize=CACHED_TYPES)
def _find_iterators(kind: Any) -> bool:
    return any(
        (get_origin(part) or part) in (Iterable, Generator) for part in list_parts(kind, lambda _: True)
    )


def _get_class(value: object) -> type:
    if isinstance(value, Mapping):
        return dict
    return list if isinstance(value, tuple) else get_origin_class(type(value))


def _find_closest(readings: list[_Reading], written: Part) -> _Reading:
    """Return the latest reading that shares the most objects with a value, or else the most classes."""
    identities = {id(part.value) for part in written.walk() if part.value is not None}
    kinds = {part.kind for part in written.walk()}

    def count_shared(reading: _Reading) -> tuple[int, int]:
        parts = list(reading.origin.base.walk()) if reading.origin else []
        return sum(id(part.value) in identities for part in parts), len(kinds & {part.kind for part in parts})

    return max(readings[::-1], key=count_shared)


def _restore_spellings(part: Part, origin: Origin) -> None:
    """Write each unchanged number as it was stored, such as 1.10, or with more digits than a float has."""
    written, base = list_slots(part.document), list_slots(origin.base.document)
    values = None
    for slot, stored_slot in origin.stored_slots.items():
        stored = origin.stored[stored_slot]
        if (
            type(stored) is not msgspec.Raw
            or stored == base[slot]
            or (number := written.get(slot)) != base[slot]
        ):
            continue
        if type(number) is msgspec.Raw:
            number = bytes(number).decode()
        else:
            # A ``Decimal`` is written as text.
            values = values or map_values(part.value, part.document)
            if type(number) is not str or type(values.get(slot)) is not Decimal:
                continue
        if _is_same_number(bytes(stored).decode(), number):
            part.document[slot] = stored


def _is_same_number(stored: str, written: str) -> bool:
    with suppress(ArithmeticError):  # A serializer may write any text.
        return Decimal(written) in (Decimal(stored), Decimal(repr(float(stored))))
    return False


def _restore_excluded(part: Part, origin: Origin) -> bool:
    """Add the unchanged fields that the class leaves out, and return whether there were any."""
    unchanged = {
        name: field.stored
        for name, field in origin.excluded.items()
        if name not in part.document
        and has_same_data(field.value, getattr(part.value, field.attribute, None))
    }
    if unchanged:
        part.document.update(unchanged)
    return bool(unchanged)


def _encode_with_unknown(value: object, kind: Any, written: Part, fields: list[_UnknownField]) -> bytes:
    """Encode a value with the unknown fields, except those that its class turns out to read."""

    def encode_checked() -> bytes:
        data = encode_document(written.document)
        check_read_back(value, data, kind)
        return data

    _add_fields(fields)
    with suppress(ValueError):
        return encode_checked()

    # A validator may read a name that no field has, to migrate an old document. If that name stayed, it would
    # override the new value.
    _remove_fields(fields)
    data = encode_checked()
    groups = defaultdict[object, list[_UnknownField]](list)
    for field in fields:
        groups[field.owner.kind, field.slot].append(field)
    for group in groups.values():
        _add_fields(group)
        try:
            data = encode_checked()
        except ValueError:
            _remove_fields(group)
            _refuse_if_partly_read(group)
    return data


def _refuse_if_partly_read(fields: list[_UnknownField]) -> None:
    for owner, slot, stored in fields:
        if b"{" in encode_document(stored) and type(stored) is not str:
            refuse(
                (*owner.path, slot),
                "is a stored object that would override the new value, but that its class may only partly "
                "know. Put a dict",
            )


def _add_fields(fields: list[_UnknownField]) -> None:
    for owner, slot, stored in fields:
        if type(owner.document) is dict:
            owner.document[slot] = stored
        elif slot == len(owner.document):
            owner.document.append(stored)
        else:
            refuse(owner.path, "is written as too short an array to keep its unknown elements. Put a list")


def _remove_fields(fields: list[_UnknownField]) -> None:
    for owner, slot, _ in reversed(fields):
        del owner.document[slot]
