"""Reads JSON as a type, such as ``Booking`` or ``list[Paid | Refunded]``. It obeys all of it, or raises.

A class is best read by the library that wrote it. But a type may mix the libraries, and each ignores the
other's constraints. Only pydantic reads a union of untagged classes, and only msgspec reads a struct. So one
library reads, and what it would get wrong is checked afterwards. Ordinary types need no such check.
"""

import json
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import fields, is_dataclass
from functools import lru_cache, partial
from typing import Annotated, Any, get_args, get_origin
lazy from annotationlib import type_repr
lazy from datetime import date, time
lazy from pathlib import PurePath

lazy import msgspec
lazy from pydantic import TypeAdapter

from raftkv.client.values.models import (
    CACHED_TYPES,
    FieldPath,
    dump_any,
    has_pydantic_schema,
    is_pydantic,
    list_schemas,
    name_field,
)
from raftkv.client.values.type_hints import has_fields, list_fields, list_parts, pair_with_types

type Reader = Callable[[bytes], Any]
# pydantic takes no configuration for a dataclass, but does for an alias of it.
type _Itself[T] = T

# msgspec writes these, but doesn't read them.
_COLLECTIONS = (Counter, OrderedDict, defaultdict)


class MisreadFieldError(ValueError):
    """A field would be returned with other data than is stored, or than its type allows."""

    def __init__(self, path: FieldPath, reason: str) -> None:
        super().__init__(path, reason)
        self.path = path
        self.reason = reason

    def __str__(self) -> str:
        return f"the value doesn't fit the type, because {name_field(self.path)} can't be read: {self.reason}"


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
    if _list_late_fields(parts) or any(hasattr(part, "__pydantic_config__") for part in _list_classes(parts)):
        return False
    # msgspec can hand a model over to pydantic, but not a constraint, or a type such as ``EmailStr``.
    return any(
        (_is_pydantic_annotation(part) and not is_pydantic(part))
        or (get_origin(part) or part) in _COLLECTIONS
        for part in parts
    )


def _has_only_pydantic_models(kind: Any, parts: list[Any]) -> bool:
    return not _list_classes(parts) and any(map(is_pydantic, list_parts(kind, enters=lambda _: False)))


def _list_classes(parts: list[Any]) -> list[Any]:
    """Return the classes that msgspec writes."""
    return [part for part in parts if has_fields(part) and not is_pydantic(part)]


def _list_late_fields(parts: list[Any]) -> set[str]:
    """Return the fields with ``init=False``, whose stored values pydantic ignores."""
    classes = filter(is_dataclass, _list_classes(parts))
    late = {field.name for kind in classes for field in fields(kind) if not field.init}
    return {name for name in late if not name.startswith("_")}


def _is_pydantic_annotation(part: object) -> bool:
    packages = {base.__module__.partition(".")[0] for base in type(part).__mro__}
    return not packages.isdisjoint({"pydantic", "annotated_types"}) or has_pydantic_schema(part)


def _is_msgspec_constraint(part: object) -> bool:
    return type(part).__module__.startswith("msgspec") and isinstance(part, msgspec.Meta)


def _build_msgspec_reader(kind: Any, parts: list[Any]) -> Reader:
    read = msgspec.json.Decoder(kind, dec_hook=_read_field).decode
    return _add_constraints(read, kind, parts, _is_pydantic_annotation, _build_pydantic_check)


def _read_field(kind: Any, value: Any) -> object:
    """Read what ``dump_model`` has converted for msgspec, which rejects the value for any other type."""
    if has_pydantic_schema(get_origin(kind) or kind):
        return get_reader(kind)(json.dumps(value).encode())
    if isinstance(kind, type) and issubclass(kind, date | time):
        return kind.fromisoformat(value)
    return kind(value) if isinstance(kind, type) and issubclass(kind, PurePath) else value


def _build_pydantic_reader(kind: Any, parts: list[Any]) -> Reader:
    if _has_only_pydantic_models(kind, parts):
        adapter = TypeAdapter(kind)
    else:  # Outside of a pydantic model, it was msgspec that wrote bytes.
        adapter = TypeAdapter(_Itself[kind], config={"val_json_bytes": "base64"})
    adapter.rebuild()  # This raises now if a name is undefined.
    read: Reader = partial(adapter.validate_json, by_alias=True, by_name=True)
    if any(map(_is_table, parts)):
        read = partial(_read_tables, read)
    if names := _list_late_fields(parts) | _list_binary_fields(parts):
        read = partial(_read_and_compare_fields, read, names)
    if reason := _describe_one_way_settings(adapter):
        read = partial(_read_twice, read, reason)
    return _add_constraints(read, kind, parts, _is_msgspec_constraint, _build_msgspec_check)


def _build_combined_reader(kind: Any, parts: list[Any]) -> Reader:
    """Read what msgspec has written, for a type with pydantic's annotations.

    pydantic misreads some of msgspec's forms, and runs validators whose serializers never ran. So its result
    only counts for a form that msgspec can't read, or for an annotation outside of all classes.
    """
    read_with_pydantic = _build_pydantic_reader(kind, parts)
    has_field_options = _has_field_options(parts)
    try:
        decode = msgspec.json.Decoder(kind, dec_hook=_read_field).decode
        decode_and_check = None if has_field_options else _build_msgspec_reader(kind, parts)
    except TypeError:
        return read_with_pydantic
    has_other_forms = has_field_options or any(map(_is_read_by_pydantic, parts))

    def read(data: bytes) -> Any:
        try:
            value = decode(data)
        except ValueError:
            if not has_other_forms:
                raise
            return read_with_pydantic(data)
        if decode_and_check is None:
            _require_same_data(value, read_with_pydantic(data))
            return value
        with suppress(ValueError):  # This is much faster than checking each part.
            if read_with_pydantic(data) == value:
                return value
        try:
            return decode_and_check(data)
        except MisreadFieldError as error:
            if error.path or _may_pydantic_misread_fields(parts):
                raise
        return read_with_pydantic(data)  # The annotation is in no class, so the caller has asked for it.

    return read


def _is_read_by_pydantic(part: Any) -> bool:
    """Return whether ``part`` is a validator or a type that may take a form which msgspec rejects."""
    return (has_pydantic_schema(part) and not is_pydantic(part)) or (get_origin(part) or part) in _COLLECTIONS


def _may_pydantic_misread_fields(parts: list[Any]) -> bool:
    """Return whether a class that msgspec writes contains a validator or a pydantic dataclass."""
    return any(
        _is_read_by_pydantic(inner) or (is_pydantic(inner) and is_dataclass(inner))
        for kind in _list_classes(parts)
        for inner in list_parts(kind, enters=lambda part: not is_pydantic(part))
    )


def _has_field_options(parts: list[Any]) -> bool:
    """Return whether a field has an alias, or pydantic's ``Field`` as its default. msgspec ignores both."""
    defaults = [
        field.default for kind in filter(is_dataclass, _list_classes(parts)) for field in fields(kind)
    ]
    has_alias = any(getattr(part, "validation_alias", None) for part in parts)
    return has_alias or any(hasattr(default, "validation_alias") for default in defaults)


def _require_same_data(value: object, other: object) -> None:
    with suppress(TypeError):  # A default may be a ``Field``, which can't be dumped.
        if value == other or dump_any(value) == dump_any(other):
            return
    raise MisreadFieldError((), "msgspec and pydantic read it differently. Make its class a pydantic model")


def _add_constraints(
    read: Reader,
    kind: Any,
    parts: list[Any],
    is_ignored: Callable[[object], bool],
    build_check: Callable[[Any], Callable[[Any], object]],
) -> Reader:
    """Extend ``read`` to check the constraints in ``Annotated`` that it ignores."""
    checks = [
        (part, build_check(part))
        for part in parts
        if get_origin(part) is Annotated and any(map(is_ignored, get_args(part)[1:]))
    ]

    def read_and_check(data: bytes) -> Any:
        value = read(data)
        for path, part, hint in pair_with_types(value, kind, {}):
            for annotated, check in checks:
                if hint == annotated and not _passes(check, part):
                    raise MisreadFieldError(path, f"it doesn't satisfy {type_repr(hint)}")
        return value

    return read_and_check if checks else read


def _passes(check: Callable[[Any], object], part: object) -> bool:
    try:
        checked = check(part)
    except ValueError:
        return False
    return checked is part or checked == part


def _build_pydantic_check(annotated: Any) -> Callable[[Any], object]:
    return TypeAdapter(_Itself[annotated], config={"arbitrary_types_allowed": True}).validate_python


def _build_msgspec_check(annotated: Any) -> Callable[[Any], object]:
    inner, *metadata = get_args(annotated)
    # Without its arguments, a collection may contain what msgspec can't read.
    bare = get_origin(inner) if get_origin(inner) in (list, tuple, set, frozenset, dict) else inner
    kind: Any = Annotated[bare, *metadata]
    msgspec.json.Decoder(kind)  # This raises now if msgspec can't check it.
    return partial(msgspec.convert, type=kind)


def _list_binary_fields(parts: list[Any]) -> set[str]:
    """Return the fields with bytes. pydantic may read these by the settings of another class."""
    declared = [field for kind in _list_classes(parts) for field in list_fields(kind).items()]
    return {
        name for name, hint in declared if bytes in list_parts(hint, enters=lambda part: not has_fields(part))
    }


def _read_and_compare_fields(read: Reader, names: set[str], data: bytes) -> Any:
    value = read(data)
    for path in _find_changes(json.loads(data), dump_any(value)):
        if path and path[-1] in names:
            reason = "this type needs pydantic, which misreads that field. Make its class a pydantic model"
            raise MisreadFieldError(path, reason)
    return value


def _describe_one_way_settings(adapter: TypeAdapter[Any]) -> str:
    """Describe the settings with which a model writes a form that it reads as another value, if any."""
    schemas = list(list_schemas(adapter))
    types = [schema.get("type") for schema in schemas]
    faults = set()
    for schema in schemas:
        written = schema.get("ser_json_bytes", "utf8")
        if "bytes" in types and written not in ("utf8", schema.get("val_json_bytes")):
            faults.add(f"its class writes bytes as {written}, but needs val_json_bytes to read that")
        if "timedelta" in types and schema.get("ser_json_temporal") == "milliseconds":
            faults.add("its class writes durations in milliseconds, but needs a validator to read that")
    return ", and ".join(sorted(faults))


def _read_twice(read: Reader, reason: str, data: bytes) -> Any:
    value = read(data)
    document = dump_any(value)
    for path in _find_changes(document, dump_any(read(json.dumps(document).encode()))):
        raise MisreadFieldError(path, reason)
    return value


def _find_changes(before: object, after: object) -> Iterator[FieldPath]:
    """Yield each path to a scalar of ``before`` that ``after`` lacks, and the paths that lead there."""
    kept = set(_list_scalars(after, ()))
    for path, scalar in _list_scalars(before, ()):
        if (path, scalar) not in kept:
            yield from (path[:length] for length in range(len(path), -1, -1))


def _list_scalars(document: object, path: FieldPath) -> Iterator[tuple[FieldPath, object]]:
    if isinstance(document, dict):
        for name, part in document.items():
            yield from _list_scalars(part, (*path, name))
    elif isinstance(document, list | tuple):
        for part in document:  # The path has no index, because a set has no order.
            yield from _list_scalars(part, path)
    else:
        yield path, document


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
