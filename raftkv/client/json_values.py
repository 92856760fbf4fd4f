"""Values that are stored as JSON: dicts, lists and models.

A model is a dataclass, a msgspec struct or a pydantic model. pydantic converts and validates its own types,
and msgspec all others. Each is imported when a value first needs it.

All three encoders lose some data without an error: they mask a secret, write NaN as ``null``, or give two
dict keys the same name. So a value is searched for such losses first, unless it can't have any. Most values
have only a few simple types, which is quick to check. If they are large, msgspec encodes them, which is five
times as fast as the ``json`` module.
"""

import json
import re
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, fields, is_dataclass
from functools import lru_cache
from math import isfinite
from typing import Any, ClassVar, Protocol, get_args
lazy from datetime import date, datetime
lazy from decimal import Decimal
lazy from uuid import UUID

lazy import msgspec
lazy from pydantic import TypeAdapter
lazy from pydantic_core import to_jsonable_python


class _Dataclass(Protocol):
    __dataclass_fields__: ClassVar[dict[str, Any]]


class _Struct(Protocol):
    __struct_fields__: ClassVar[tuple[str, ...]]


class _PydanticModel(Protocol):
    def model_dump_json(self) -> str: ...


type Model = _Dataclass | _Struct | _PydanticModel

# Finds each key that JSON may have made from a number, a bool or None. It begins with the colon, and rules
# out most keys by two characters, because that is several times as fast as matching whole keys.
_find_converted_key = re.compile(
    r':(?<=["\d.\-usl][\del]":)(?:(?<=\d":)|(?<="true":)|(?<="false":)|(?<="null":))'
).search
_TEXT_TYPES = frozenset({str})
_LOSSLESS_TYPES = frozenset({str, int, bool, type(None)})
_SECRET_MASK = "*" * 10  # pydantic's default
_NOT_FINITE = "which is not JSON compliant. Use None or text instead"
_JSON_OPTIONS: dict[str, Any] = {"ensure_ascii": False, "separators": (",", ":"), "allow_nan": False}
_encode_plain = json.JSONEncoder(**_JSON_OPTIONS).encode
# A smaller value isn't worth importing msgspec for.
_MIN_LARGE_PARTS = 50


class _NotSimpleError(Exception):
    """A value may have a loss, or msgspec would encode it differently."""


def is_model(value: object) -> bool:
    kind = type(value)
    if isinstance(value, type) or _is_own(kind):
        return False
    # pydantic comes first, because its classes are slow to report a missing attribute.
    return _is_pydantic(kind) or is_dataclass(kind) or hasattr(kind, "__struct_fields__")


def encode_json(value: object) -> bytes:
    """Encode a dict, a list or a model.

    Raises ``ValueError`` if that would lose data, and ``TypeError`` for a type that JSON can't represent.
    """
    try:
        is_large = _count_simple_parts((value,)) >= _MIN_LARGE_PARTS
    except _NotSimpleError, RecursionError:
        pass
    else:
        return msgspec.json.encode(value) if is_large else _encode_with_models(value).encode()
    try:
        text = _encode_plain(value)
    except TypeError, ValueError:
        _refuse_losses(value)
        return _encode_with_models(value).encode()
    if _find_converted_key(text):
        _refuse_losses(value)
    return text.encode()


def decode_json(data: bytes, kind: Any = None) -> Any:
    """Decode JSON, and validate it as the type ``kind`` unless that is None. Raises ``ValueError``."""
    if kind is None:
        return json.loads(data)
    if _mentions_pydantic(kind):
        return _get_adapter(kind).validate_json(data, by_alias=True, by_name=True)
    return msgspec.json.decode(data, type=kind, dec_hook=_decode_pydantic_field)


def _count_simple_parts(parts: Collection[Any], in_model: bool = False) -> int:
    """Count the parts at all levels, or raise ``_NotSimpleError``. Plain loops are the fastest way here."""
    count = len(parts)
    for part in parts:
        kind: Any = type(part)
        if kind is str or kind is int or kind is bool or part is None:
            continue
        if kind is dict:
            for key in part:
                if type(key) is not str:
                    if set(map(type, part)) != {int}:
                        raise _NotSimpleError
                    break
            count += _count_simple_parts(part.values(), in_model)
        elif kind is list or kind is tuple:
            count += _count_simple_parts(part, in_model)
        elif kind is float:
            # The encoders write exponents differently.
            if not (1e-4 <= abs(part) < 1e16 or part == 0):
                raise _NotSimpleError
        elif (names := _list_msgspec_fields(kind)) is not None:
            count += _count_simple_parts([getattr(part, name, None) for name in names], in_model=True)
        elif not (in_model and kind in (datetime, date, Decimal, UUID)):
            raise _NotSimpleError
    return count


@lru_cache(maxsize=256)
def _list_msgspec_fields(kind: Any) -> tuple[str, ...] | None:
    """Return the names of the fields of a dataclass or struct, or None for any other type."""
    if _is_pydantic(kind) or _is_own(kind) or issubclass(kind, (type, dict, list, tuple, str, int, float)):
        return None
    if is_dataclass(kind):
        return tuple(field.name for field in fields(kind))
    return getattr(kind, "__struct_fields__", None)


def _is_own(kind: type) -> bool:
    # An ``Item`` is a dataclass too, but whoever passes one means its value.
    return kind.__module__.startswith("raftkv.")


def _is_pydantic(kind: object) -> bool:
    return hasattr(kind, "__pydantic_validator__")


def _mentions_pydantic(kind: object) -> bool:
    return _is_pydantic(kind) or any(map(_mentions_pydantic, get_args(kind)))


@lru_cache(maxsize=256)
def _get_adapter(kind: Any) -> TypeAdapter[Any]:
    return TypeAdapter(kind)


def _decode_pydantic_field(kind: type, value: object) -> object:
    """Decode a pydantic model in a dataclass or struct. msgspec rejects the value for any other type."""
    return decode_json(msgspec.json.encode(value), kind) if _is_pydantic(kind) else value


def _convert_model(model: object) -> Any:
    """Convert a model to dicts and lists."""
    kind: Any = type(model)
    if _is_pydantic(kind):
        return _dump_pydantic(model, by_alias=_reads_its_aliases(kind))
    if not is_model(model):
        raise TypeError(f"an object of type {kind.__name__} can't be stored as JSON: convert it first")
    return msgspec.to_builtins(model, str_keys=True, enc_hook=_convert_model)


_encode_with_models = json.JSONEncoder(default=_convert_model, **_JSON_OPTIONS).encode


def _dump_pydantic(model: object, *, by_alias: bool) -> Any:
    kind: Any = type(model)
    return _get_adapter(kind).dump_python(model, mode="json", by_alias=by_alias, round_trip=True)


@lru_cache(maxsize=256)
def _reads_its_aliases(kind: Any) -> bool:
    """Return False if a field has an alias only for output. Stored under that name, it couldn't be read."""
    pending: list[Any] = [_get_adapter(kind).core_schema]
    while pending:
        schema = pending.pop()
        if isinstance(schema, dict):
            if schema.get("serialization_alias") not in (None, schema.get("validation_alias")):
                return False
            pending += schema.values()
        elif isinstance(schema, list | tuple):
            pending += schema
    return True


@dataclass(slots=True)
class _Loss:
    """A part of a value that encoding would destroy.

    Attributes:
        problem: The end of a sentence that begins with the field.
        shows_in: Whether the JSON that pydantic has made of the part has the loss. A model's own serializer
            may have prevented it.
        path: The names and indexes that lead to the part.
    """

    problem: str
    shows_in: Callable[[Any], bool]
    path: tuple[str | int, ...] = ()


def _refuse_losses(value: object) -> None:
    try:
        loss = next(_find_losses(value, _name_key), None)
    except RecursionError:
        raise ValueError("the value can't be stored as JSON, because it contains itself") from None
    if loss is not None:
        where = f"its field {'.'.join(map(str, loss.path))!r}" if loss.path else "it"
        raise ValueError(f"the value can't be stored, because {where} {loss.problem}") from None


def _name_key(key: object) -> str:
    """Return the name that a dict key has in JSON."""
    if type(key) is int:
        return str(key)
    if key is None or isinstance(key, int | float):
        return json.dumps(key)
    if isinstance(key, str):
        return key
    (name,) = msgspec.to_builtins({key: None}, str_keys=True)
    return str(name)


def _name_pydantic_key(key: object) -> str:
    (name,) = to_jsonable_python({key: None}, serialize_unknown=True)
    return str(name)


def _find_losses(value: Any, name_key: Callable[[object], str]) -> Iterator[_Loss]:
    if isinstance(value, (dict, Mapping)):
        names: Any = value
        if not _TEXT_TYPES.issuperset(map(type, value)):
            names = list(map(name_key, value))
            if len(set(names)) < len(names):
                yield _describe_repeated_name(value, names)
            for key in filter(_is_masked, value):
                yield _describe_secret(key, "has a key that is")
        if not _LOSSLESS_TYPES.issuperset(map(type, value.values())):
            yield from _find_losses_in_parts(zip(names, value.values(), strict=True), name_key)
    elif isinstance(value, (list, tuple, set, frozenset, deque)):
        yield from _find_losses_in_parts(enumerate(value), name_key)
    elif isinstance(value, float):
        if not isfinite(value):
            yield _Loss(
                f"is {value}, {_NOT_FINITE}",
                lambda written: written is None or (isinstance(written, float) and not isfinite(written)),
            )
    elif _is_pydantic(type(value)):
        yield from _find_pydantic_losses(value)
    elif is_model(value):
        yield from _find_losses_in_parts(_list_fields(value), name_key)
    elif _is_masked(value):
        yield _describe_secret(value, "is")


def _is_masked(value: Any) -> bool:
    return hasattr(value, "get_secret_value") and str(value) != value.get_secret_value()


def _find_losses_in_parts(parts: Any, name_key: Callable[[object], str]) -> Iterator[_Loss]:
    for name, part in parts:
        if type(part) not in _LOSSLESS_TYPES and not (type(part) is float and isfinite(part)):
            for loss in _find_losses(part, name_key):
                loss.path = (name, *loss.path)
                yield loss


def _find_pydantic_losses(model: Any) -> Iterator[_Loss]:
    if getattr(model, "__pydantic_root_model__", False):
        losses = _find_losses(model.root, _name_pydantic_key)
    else:
        losses = _find_losses_in_parts(_list_fields(model), _name_pydantic_key)
    for loss in losses:
        written = _dump_pydantic(model, by_alias=False)
        # If the model excludes or renames the field, this stops at the object that would contain it.
        try:
            for step in loss.path:
                written = written[step]
        except LookupError, TypeError:
            if loss.problem.endswith(_NOT_FINITE) and _has_moved_number(model):
                yield loss
        if loss.shows_in(written):
            yield loss


def _has_moved_number(model: Any) -> bool:
    """Return whether NaN or infinity is anywhere in the model's output. Its JSON would only show null."""
    kind: Any = type(model)
    losses = _find_losses(_get_adapter(kind).dump_python(model), _name_pydantic_key)
    return any(loss.problem.endswith(_NOT_FINITE) for loss in losses)


def _list_fields(model: Any) -> list[tuple[str, Any]]:
    if hasattr(model, "__pydantic_extra__"):
        return [*vars(model).items(), *(model.__pydantic_extra__ or {}).items()]
    names = [field.name for field in fields(model)] if is_dataclass(model) else model.__struct_fields__
    return [(name, getattr(model, name, None)) for name in names]


def _describe_secret(secret: object, verb: str) -> _Loss:
    return _Loss(
        f"{verb} a secret, of which only the mask would be left. To store it in plain text, use its "
        "get_secret_value(), in a field_serializer if it belongs to a pydantic model",
        lambda written: _SECRET_MASK in str(written) or str(secret) in str(written),
    )


def _describe_repeated_name(mapping: Mapping[Any, Any], names: list[str]) -> _Loss:
    keys_by_name: dict[str, object] = {}
    for name, key in zip(names, mapping, strict=True):
        if (first := keys_by_name.setdefault(name, key)) is not key:
            break
    return _Loss(
        f"has the keys {first!r} and {key!r}, which are the same in JSON. Use text for all keys",
        lambda written: isinstance(written, dict) and name in written,
    )
