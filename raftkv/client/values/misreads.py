"""Guards for pydantic's readers, which raise where a reader would return other data than was stored.

Most are needed because msgspec writes dataclasses, and ignores pydantic's settings and serializers in them.
"""

import json
from collections import Counter
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import suppress
from dataclasses import fields, is_dataclass
from functools import lru_cache, partial
from typing import Any, TypeVar, get_origin

lazy import msgspec
lazy from pydantic import TypeAdapter, ValidationError

from raftkv.client.values.model_walk import find_models
from raftkv.client.values.models import (
    CACHED_TYPES,
    FieldPath,
    MisreadFieldError,
    Reader,
    dump_any,
    dump_model,
    has_pydantic_schema,
    is_handled_by_msgspec,
    is_model,
    is_pydantic,
    list_schemas,
)
from raftkv.client.values.type_hints import has_fields, list_direct_parts, list_fields, list_parts

_MISREAD = "this type needs pydantic, which misreads that field. Make its class a pydantic model"
_MISREAD_WITHIN = (
    "this type needs pydantic, which misreads that field in a plain dataclass. "
    "Make the outermost class a pydantic model"
)


def add_guards(read: Reader, adapter: TypeAdapter[Any], parts: list[Any]) -> Reader:
    """Add the guards that a type needs. ``parts`` is what it is made of, up to pydantic's classes."""
    written = _list_written_classes(parts)
    late = list_late_fields(written)
    binary = _list_binary_fields([kind for kind in written if not is_pydantic(kind)])
    if late or binary:
        read = partial(_read_and_compare_fields, read, late, binary)
    if reason := _describe_one_way_settings(adapter):
        read = partial(_read_twice, read, reason)
    if any(map(_has_own_validation, written)):
        read = partial(_read_and_check_validators, read, _list_hints(written))
    return read


def refuse_conversions(read: Reader, adapter: TypeAdapter[Any], kind: Any, parts: list[Any]) -> Reader:
    """Make ``read`` as strict as msgspec with the fields that pydantic has no say in: ``true`` is no 1."""
    if any(map(has_pydantic_schema, list_direct_parts(kind))):
        return read
    is_lax = lru_cache(maxsize=CACHED_TYPES)(partial(_is_lax, kind, parts))

    def read_strictly(data: bytes) -> Any:
        # In strict mode, a model may choose another member of a union. So only the errors count.
        value = read(data)
        try:
            adapter.validate_json(data, strict=True, by_alias=True, by_name=True)
        except ValidationError as error:
            for fault in error.errors():
                location = tuple(step for step in fault["loc"] if isinstance(step, str))
                if isinstance(fault["input"], str | int | float) and not is_lax(location):
                    raise MisreadFieldError(fault["loc"], fault["msg"]) from None
        return value

    return read_strictly


def require_same_fields(value: object, other: object, names: set[str]) -> None:
    """Raise unless what msgspec and pydantic have read agrees in the fields with these names."""
    with suppress(TypeError):  # A default may be a ``Field``, which can't be dumped.
        if _summarize_fields(dump_any(value), names) == _summarize_fields(dump_any(other), names):
            return
    raise MisreadFieldError((), "msgspec and pydantic read it differently. Make its class a pydantic model")


def list_late_fields(classes: list[Any]) -> set[str]:
    """Return the fields with ``init=False``, whose stored values pydantic ignores."""
    late = {field.name for kind in filter(is_dataclass, classes) for field in fields(kind) if not field.init}
    return {name for name in late if not name.startswith("_")}


def list_fields_with(parts: list[Any], is_wanted: Callable[[Any], object]) -> set[str]:
    """Return the names of the fields whose type has a wanted part. A type variable may stand for one."""
    classes = [part for part in parts if isinstance(part, type) and not is_pydantic(part)]
    may_bind = any(map(is_wanted, parts))
    declared = [field for kind in classes for field in list_fields(kind).items()]
    return {name for name, hint in declared if _has_part(hint, is_wanted, may_bind)}


def _has_part(hint: Any, is_wanted: Callable[[Any], object], may_bind: bool) -> bool:
    parts = list_direct_parts(hint)
    return any(is_wanted(part) or (may_bind and isinstance(part, TypeVar)) for part in parts)


def _is_lax(kind: Any, parts: list[Any], location: tuple[str, ...]) -> bool:
    """Return whether pydantic has a say in a field on the way to an error's location.

    Besides the names of fields, a location has the keys of dicts and the tags of unions.
    """
    may_bind_schema = any(map(has_pydantic_schema, parts))
    hints = {id(kind): kind}
    for step in location:
        outer_hints, hints = hints, {}
        for hint in outer_hints.values():
            direct = list_direct_parts(hint)
            if any(isinstance(part, TypeVar) for part in direct):
                direct += parts
            owners = [part for part in direct if isinstance(part, type) and step in list_fields(part)]
            for owner in owners:
                inner = list_fields(owner)[step]
                if _has_own_validation(owner) or _has_part(inner, has_pydantic_schema, may_bind_schema):
                    return True
                hints[id(inner)] = inner
            if not owners or any(map(_is_mapping, direct)):
                hints[id(hint)] = hint
    return False


def _is_mapping(part: Any) -> bool:
    origin = get_origin(part)
    return isinstance(origin, type) and issubclass(origin, Mapping)


def _list_written_classes(parts: list[Any]) -> list[Any]:
    """Return the classes that msgspec writes. These include the pydantic dataclasses within the others."""
    origins = [(part, get_origin(part) or part) for part in parts]
    outer = tuple(part for part, origin in origins if has_fields(origin) and not is_pydantic(origin))
    inner = list_parts(tuple[*outer], enters=is_handled_by_msgspec)  # type: ignore[valid-type]
    return [part for part in inner if has_fields(part) and is_handled_by_msgspec(part)]


def _has_own_validation(kind: Any) -> bool:
    """Return whether a class has settings or validators of pydantic, apart from those in ``Annotated``."""
    attributes = (attribute for base in kind.__mro__ for attribute in vars(base).values())
    has_decorator = any(hasattr(attribute, "decorator_info") for attribute in attributes)
    return has_decorator or has_pydantic_schema(kind) or hasattr(kind, "__pydantic_config__")


def _list_binary_fields(classes: list[Any]) -> set[str]:
    """Return the fields with bytes. pydantic may read these by the settings of another class."""
    declared = [field for kind in classes for field in list_fields(kind).items()]
    return {name for name, hint in declared if bytes in list_direct_parts(hint)}


def _list_hints(classes: list[Any]) -> dict[object, list[Any]]:
    """Return the types that each name has as a field, except those that contain a model."""
    hints: dict[object, list[Any]] = {}
    for kind in classes:
        for name, hint in list_fields(kind).items():
            if not any(map(has_fields, list_direct_parts(hint))):
                hints.setdefault(name, []).append(hint)
    return hints


def _read_and_compare_fields(read: Reader, late: set[str], binary: set[str], data: bytes) -> Any:
    value = read(data)
    stored, document = json.loads(data), _dump(value)
    if stored != document:
        changed = _summarize_fields(stored, late).keys() - _summarize_fields(document, late).keys()
        ordinary = _list_ordinary_fields(value) if changed else set()
        for path, _ in changed:
            if path[-1] not in ordinary:
                raise MisreadFieldError(path, _MISREAD)
        for path in _find_changed_fields(stored, document, binary):
            raise MisreadFieldError(path, _MISREAD)
    return value


def _list_ordinary_fields(value: object) -> set[str]:
    """Return the names of the fields of a value's models, except those that any has with ``init=False``."""
    classes: list[Any] = list({type(found.model) for found in find_models(value)})
    return {name for kind in classes for name in list_fields(kind)} - list_late_fields(classes)


def _read_and_check_validators(read: Reader, hints: dict[object, list[Any]], data: bytes) -> Any:
    """Raise if a field that msgspec may have written has changed, and would change again at the next read.

    So a validator may convert another program's form, and may normalize a value.
    """
    value = read(data)
    try:
        document = _dump(value)
    except TypeError:  # No put has written it from these classes.
        return value
    stored = json.loads(data)
    changed = list(_find_changed_fields(stored, document, hints))
    if not changed:
        return value
    paths = set(changed)
    members = _list_members(stored, {path[-1] for path in changed}, ())
    if not all(_has_msgspec_form(part, hints[path[-1]]) for path, part in members if path in paths):
        return value
    with suppress(ValueError, TypeError, AttributeError):
        if not any(_find_changed_fields(document, _dump(read(json.dumps(document).encode())), hints)):
            return value
    raise MisreadFieldError(changed[0], _MISREAD_WITHIN)


def _has_msgspec_form(stored: object, hints: list[Any]) -> bool:
    for hint in hints:
        with suppress(ValueError, TypeError):
            msgspec.convert(stored, hint, str_keys=True)
            return True
    return False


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


def _dump(value: object) -> Any:
    """Convert a value as a put does, in which pydantic writes its dataclasses unless another has them."""
    if isinstance(value, list | tuple):
        return list(map(_dump, value))
    if isinstance(value, dict):
        return dump_any({key: _dump(part) for key, part in value.items()})
    return dump_model(value) if is_model(value) else dump_any(value)


def _find_changes(before: object, after: object) -> list[FieldPath]:
    """Return the path to each scalar of ``before`` that ``after`` lacks."""
    if before == after:
        return []
    kept = set(_list_scalars(after, ()))
    return [path for path, scalar in _list_scalars(before, ()) if (path, scalar) not in kept]


def _find_changed_fields(before: object, after: object, names: Container[object]) -> Iterator[FieldPath]:
    """Yield the path to the innermost field around each change, among the fields with these names."""
    for path in _find_changes(before, after):
        if ends := [end for end, name in enumerate(path, 1) if name in names]:
            yield path[: ends[-1]]


def _summarize_fields(document: object, names: Container[object]) -> Counter[tuple[FieldPath, object]]:
    """Return the paths and the contents of the fields with these names, regardless of any order."""
    members = _list_members(document, names, ())
    return Counter((path, frozenset(Counter(_list_scalars(part, ())).items())) for path, part in members)


def _list_members(
    document: object, names: Container[object], path: FieldPath
) -> Iterator[tuple[FieldPath, object]]:
    if isinstance(document, dict):
        for name, part in document.items():
            if name in names:
                yield (*path, name), part
            else:
                yield from _list_members(part, names, (*path, name))
    elif isinstance(document, list | tuple):
        for part in document:
            yield from _list_members(part, names, path)


def _list_scalars(document: object, path: FieldPath) -> Iterator[tuple[FieldPath, object]]:
    if isinstance(document, dict):
        for name, part in document.items():
            yield from _list_scalars(part, (*path, name))
    elif isinstance(document, list | tuple):
        for part in document:  # The path has no index, because a set has no order.
            yield from _list_scalars(part, path)
    else:
        yield path, document
