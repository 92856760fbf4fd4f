"""Reads JSON as a type, such as ``Booking`` or ``list[Paid | Refunded]``. It obeys all of it, or raises.

A class is best read by the library that wrote it. But a type may mix the libraries, and each ignores the
other's constraints. Only pydantic reads a union of untagged classes, and only msgspec reads a struct. So one
library reads, ``constraints.py`` checks the other's annotations, ``misreads.py`` checks what pydantic would
get wrong, and ``field_options.py`` what msgspec would. Ordinary types need no such check.
"""

import json
from collections import Counter, OrderedDict, defaultdict
from contextlib import suppress
from dataclasses import fields, is_dataclass
from functools import lru_cache, partial
from typing import Any, get_origin
lazy from annotationlib import type_repr
lazy from datetime import date, time
lazy from pathlib import PurePath

lazy import msgspec
lazy from pydantic import TypeAdapter

from raftkv.client.values.constraints import Constraints, describe_failure, is_pydantic_annotation
from raftkv.client.values.field_options import FieldOptions
from raftkv.client.values.misreads import (
    add_guards,
    list_fields_with,
    list_late_fields,
    refuse_conversions,
    require_same_fields,
)
from raftkv.client.values.models import CACHED_TYPES, Itself, Reader, has_pydantic_schema, is_pydantic
from raftkv.client.values.type_hints import has_fields, list_parts

# msgspec writes these, but doesn't read them.
_COLLECTIONS = (Counter, OrderedDict, defaultdict)


def get_reader(kind: Any) -> Reader:
    """Return the function that decodes JSON as ``kind``. Raises ``TypeError`` if no library can."""
    if isinstance(kind, type):
        return _get_cached_reader(kind)
    try:
        hash(kind)
    except TypeError:  # ``Annotated`` takes any object.
        return _build_reader(kind)
    # ``A | B`` equals ``B | A``, but the first class that fits wins.
    return _get_cached_reader(kind, repr(kind))


@lru_cache(maxsize=CACHED_TYPES)
def _get_cached_reader(kind: Any, _spelling: str = "") -> Reader:
    return _build_reader(kind)


def _build_reader(kind: Any) -> Reader:
    builders = [_build_msgspec_reader, _build_pydantic_reader]
    try:
        parts = list_parts(kind, enters=lambda part: not is_pydantic(part))
        if _has_only_pydantic_models(kind, parts) or has_pydantic_schema(get_origin(kind) or kind):
            builders.reverse()
        elif _needs_pydantic(parts):
            builders = [_build_combined_reader, _build_msgspec_reader]
        try:
            return builders[0](kind, parts)
        except TypeError, RuntimeError, ImportError:
            with suppress(TypeError, RuntimeError, ImportError, NameError):
                return builders[1](kind, parts)
            raise
    except (TypeError, RuntimeError, ImportError, NameError) as error:
        reason = str(error).partition("\n")[0]
        raise TypeError(f"JSON can't be read as {type_repr(kind)}: {reason}") from error


def _needs_pydantic(parts: list[Any]) -> bool:
    classes = _list_classes(parts)
    if list_late_fields(classes) or any(hasattr(part, "__pydantic_config__") for part in classes):
        return False
    # msgspec can hand a model over to pydantic, but not a constraint, or a type such as ``EmailStr``.
    has_annotation = any(is_pydantic_annotation(part) and not is_pydantic(part) for part in parts)
    return has_annotation or any(map(_is_read_by_pydantic, parts))


def _has_only_pydantic_models(kind: Any, parts: list[Any]) -> bool:
    return not _list_classes(parts) and any(map(is_pydantic, list_parts(kind, enters=lambda _: False)))


def _list_classes(parts: list[Any]) -> list[Any]:
    """Return the classes that don't belong to pydantic."""
    return [part for part in parts if has_fields(part) and not is_pydantic(part)]


def _is_read_by_pydantic(part: Any) -> bool:
    """Return whether ``part`` is a validator or a type that may take a form which msgspec rejects."""
    return (has_pydantic_schema(part) and not is_pydantic(part)) or (get_origin(part) or part) in _COLLECTIONS


def _list_fields_with_options(parts: list[Any]) -> set[str]:
    """Return the fields that have an alias, or pydantic's ``Field`` as default. msgspec ignores both."""
    declared = [field for kind in filter(is_dataclass, _list_classes(parts)) for field in fields(kind)]
    aliased = list_fields_with(parts, lambda part: getattr(part, "validation_alias", None))
    return aliased | {field.name for field in declared if hasattr(field.default, "validation_alias")}


def _build_msgspec_reader(kind: Any, parts: list[Any]) -> Reader:
    decode = msgspec.json.Decoder(kind, dec_hook=_read_field).decode
    return Constraints.of_pydantic(kind, parts).add_to(FieldOptions(kind).add_to(decode))


def _read_field(kind: Any, value: Any) -> object:
    """Read what ``dump_model`` has converted for msgspec, which rejects the value for any other type."""
    if has_pydantic_schema(get_origin(kind) or kind):
        return get_reader(kind)(json.dumps(value).encode())
    if isinstance(kind, type) and issubclass(kind, date | time):
        return kind.fromisoformat(value)
    return kind(value) if isinstance(kind, type) and issubclass(kind, PurePath) else value


def _build_adapter(kind: Any, parts: list[Any]) -> TypeAdapter[Any]:
    if _has_only_pydantic_models(kind, parts):
        adapter = TypeAdapter(kind)
    else:  # Outside of a pydantic model, it was msgspec that wrote bytes.
        adapter = TypeAdapter(Itself[kind], config={"val_json_bytes": "base64", "loc_by_alias": False})
    adapter.rebuild()  # This raises now if a name is undefined.
    return adapter


def _build_pydantic_reader(kind: Any, parts: list[Any], adapter: TypeAdapter[Any] | None = None) -> Reader:
    adapter = adapter or _build_adapter(kind, parts)
    read: Reader = partial(adapter.validate_json, by_alias=True, by_name=True)
    if any(map(_is_table, parts)):
        read = partial(_read_tables, read)
    return Constraints.of_msgspec(kind, parts).add_to(add_guards(read, adapter, parts))


def _build_combined_reader(kind: Any, parts: list[Any]) -> Reader:
    """Read what msgspec has written, for a type with pydantic's annotations.

    pydantic misreads some of msgspec's forms, and runs validators whose serializers never ran. So its result
    only counts for a form that msgspec can't read, or for an annotation outside of all classes.
    """
    adapter = _build_adapter(kind, parts)
    validate = partial(adapter.validate_json, by_alias=True, by_name=True)
    read_with_pydantic = _build_pydantic_reader(kind, parts, adapter)
    try:
        decode = msgspec.json.Decoder(kind, dec_hook=_read_field).decode
        constraints = Constraints.of_pydantic(kind, parts)
    except TypeError:
        return read_with_pydantic
    read_other_form = refuse_conversions(read_with_pydantic, adapter, kind, parts)
    options = FieldOptions(kind)
    with_options = _list_fields_with_options(parts)
    has_other_forms = with_options or any(map(_is_read_by_pydantic, parts))

    def read(data: bytes) -> Any:
        try:
            value = decode(data)
        except ValueError:
            if not has_other_forms:
                raise
            return read_other_form(data)
        options.apply(value, data)
        try:
            validated = validate(data)
        except ValueError, TypeError, AttributeError:  # pydantic may have misread a field.
            if with_options:  # Nothing else checks their constraints.
                raise
        else:
            if validated == value:  # This is much faster than checking each part.
                return value
            if with_options:
                require_same_fields(value, validated, with_options)
        failed = constraints.list_failed_parts(value, data)
        for part in failed:
            if part.path:
                raise describe_failure(part)
        # An annotation outside of all classes may change the value, because the caller has asked for it.
        return read_with_pydantic(data) if failed else value

    return read


def _is_table(kind: object) -> bool:
    return is_pydantic(kind) and hasattr(kind, "__table__")


def _read_tables(read: Reader, data: bytes) -> Any:
    return _validate_tables(read(data))


def _validate_tables(value: Any) -> Any:
    """SQLModel validates a table only in ``model_validate``. Until then, its UUIDs and times are text."""
    if type(value) in (list, tuple):
        return type(value)(map(_validate_tables, value))
    if type(value) is dict:
        return {key: _validate_tables(part) for key, part in value.items()}
    if _is_table(type(value)):
        with suppress(ValueError):  # Such as for an ``int`` id that is None until the row is inserted.
            return value.model_validate(vars(value))
    return value
