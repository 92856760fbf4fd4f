"""Checks the constraints in ``Annotated`` that belong to another library than the one that read a value."""

import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, fields, is_dataclass
from functools import cache, lru_cache, partial
from typing import Annotated, Any, TypeVar, Union, get_args, get_origin
lazy from annotationlib import type_repr

lazy import msgspec
lazy from pydantic import TypeAdapter
lazy from pydantic.fields import FieldInfo

from raftkv.client.values.models import (
    CACHED_TYPES,
    Itself,
    MisreadFieldError,
    Reader,
    dump_any,
    has_pydantic_schema,
)
from raftkv.client.values.type_hints import TypedValue, has_fields, list_children, list_direct_parts

# Returns the value as the annotation converts it, or raises.
type _Check = Callable[[Any], object]

_FACTORIES = (list, dict, set)


def is_pydantic_annotation(part: object) -> bool:
    packages = {base.__module__.partition(".")[0] for base in type(part).__mro__}
    return not packages.isdisjoint({"pydantic", "annotated_types"}) or has_pydantic_schema(part)


@dataclass(frozen=True, slots=True, eq=False)
class _Default:
    """A field's default value, and the name that the field has in JSON."""

    value: Any
    stored_name: str

    def matches(self, value: object) -> bool:
        """A missing field gets the default itself, or a new collection. An equal ``Decimal`` was stored."""
        return value is self.value or (type(self.value) in _FACTORIES and value == self.value)


class Constraints:
    """The annotations of one library in the type ``kind``. A value must pass them unchanged."""

    def __init__(self, kind: Any, parts: list[Any], checks: list[tuple[Any, _Check]]) -> None:
        self._kind = kind
        self._checks = checks
        # Types are found by their ids, because they needn't be hashable.
        self._unchecked = {id(part): part for part in parts if checks and _is_plain(part)}

    @classmethod
    def of_pydantic(cls, kind: Any, parts: list[Any]) -> Constraints:
        annotated = _list_annotated(parts, is_pydantic_annotation)
        return cls(kind, parts, [(part, _build_pydantic_check(part)) for part in annotated])

    @classmethod
    def of_msgspec(cls, kind: Any, parts: list[Any]) -> Constraints:
        annotated = _list_annotated(parts, _is_msgspec_constraint)
        return cls(kind, parts, [(part, _build_msgspec_check(part)) for part in annotated])

    def add_to(self, read: Reader) -> Reader:
        def read_and_check(data: bytes) -> Any:
            value = read(data)
            if failed := self.list_failed_parts(value, data):
                raise describe_failure(failed[0])
            return value

        return read_and_check if self._checks else read

    def list_failed_parts(self, value: object, data: bytes) -> list[TypedValue]:
        """Return the parts that fail a check. ``value`` was read from ``data``."""
        return self._check(TypedValue(value, self._kind), cache(partial(_is_stored, data)))

    def _check(self, whole: TypedValue, is_stored: Callable[[_Default], bool]) -> list[TypedValue]:
        if id(whole.kind) in self._unchecked:
            return []
        check = next((check for annotated, check in self._checks if annotated == whole.kind), None)
        failed = [] if check is None or _passes(check, whole.value) else [whole]
        for child in list_children(whole):
            inner = self._check(child, is_stored)
            if not inner and get_origin(whole.kind) is Union:  # One member is enough.
                return []
            failed += inner
        if failed and whole.owner and (default := _list_defaults(whole.owner).get(whole.path[-1])):
            # Neither library checks the default of a field that isn't stored.
            return [] if default.matches(whole.value) and not is_stored(default) else failed
        return failed


def describe_failure(part: TypedValue) -> MisreadFieldError:
    return MisreadFieldError(part.path, f"it doesn't satisfy {type_repr(part.kind)}")


def _list_annotated(parts: list[Any], is_wanted: Callable[[object], bool]) -> list[Any]:
    annotated = [part for part in parts if get_origin(part) is Annotated]
    return [part for part in annotated if any(map(is_wanted, get_args(part)[1:]))]


def _is_plain(kind: Any) -> bool:
    """Return whether a type can't contain an annotation, as ``list[str]`` can't."""
    return not any(
        get_origin(part) is Annotated or isinstance(part, TypeVar) or has_fields(part)
        for part in list_direct_parts(kind)
    )


def _is_msgspec_constraint(part: object) -> bool:
    return type(part).__module__.startswith("msgspec") and isinstance(part, msgspec.Meta)


def _build_pydantic_check(annotated: Any) -> _Check:
    inner, *annotations = get_args(annotated)
    # Outside of a class, pydantic warns of a ``Field``'s other options, such as its alias.
    rules = [rule for one in annotations for rule in (one.metadata if isinstance(one, FieldInfo) else [one])]
    kind: Any = Annotated[inner, None, *rules]
    return TypeAdapter(Itself[kind], config={"arbitrary_types_allowed": True}).validate_python


def _build_msgspec_check(annotated: Any) -> _Check:
    inner, *metadata = get_args(annotated)
    # Without its arguments, a collection may contain what msgspec can't read.
    bare = get_origin(inner) if get_origin(inner) in (list, tuple, set, frozenset, dict) else inner
    kind: Any = Annotated[bare, *metadata]
    msgspec.json.Decoder(kind)  # This raises now if msgspec can't check it.
    return partial(msgspec.convert, type=kind)


def _passes(check: _Check, value: object) -> bool:
    try:
        checked = check(value)
    except ValueError:
        return False
    except TypeError, AttributeError:  # A validator may expect the stored form, such as text for a date.
        try:
            checked = check(dump_any(value))
        except ValueError, TypeError, AttributeError:
            return False
    return checked is value or checked == value


@lru_cache(maxsize=CACHED_TYPES)
def _list_defaults(kind: Any) -> dict[object, _Default]:
    declared: Any = ()
    if is_dataclass(kind):
        declared = fields(kind)
    elif issubclass(kind, msgspec.Struct) and not kind.__struct_config__.array_like:
        declared = msgspec.structs.fields(kind)
    return {
        field.name: _Default(
            field.default_factory() if field.default_factory in _FACTORIES else field.default,
            getattr(field, "encode_name", field.name),
        )
        for field in declared
    }


def _is_stored(data: bytes, default: _Default) -> bool:
    """Return whether any object in ``data`` has the default value under its field's name."""
    is_found = False

    def search(members: dict[str, Any]) -> dict[str, Any]:
        nonlocal is_found
        with suppress(KeyError, TypeError, ValueError):
            is_found |= msgspec.convert(members[default.stored_name], type(default.value)) == default.value
        return members

    json.loads(data, object_hook=search)
    return is_found
