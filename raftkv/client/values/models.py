"""How models are converted to dicts and lists: pydantic writes its own types, and msgspec all others.

Each library is imported when a value first needs it.
"""

from collections.abc import Callable, Iterator
from dataclasses import is_dataclass
from functools import lru_cache
from typing import Any, NoReturn
lazy from datetime import date, time
lazy from pathlib import PurePath

lazy import msgspec
lazy from pydantic import TypeAdapter

# The names, keys and indexes that lead to a part of a value.
type FieldPath = tuple[object, ...]
type Reader = Callable[[bytes], Any]
# pydantic takes no configuration for a dataclass, but does for an alias of it.
type Itself[T] = T

CACHED_TYPES = 1024


class MisreadFieldError(ValueError):
    """A field would be returned with other data than is stored, or than its type allows."""

    def __init__(self, path: FieldPath, reason: str) -> None:
        super().__init__(path, reason)
        self.path = path
        self.reason = reason

    def __str__(self) -> str:
        return f"the value doesn't fit the type, because {name_field(self.path)} can't be read: {self.reason}"


def is_model(value: object) -> bool:
    kind = type(value)
    if isinstance(value, type) or is_own(kind):
        return False
    # pydantic comes first, because its classes are slow to report a missing attribute.
    return is_pydantic(kind) or is_dataclass(kind) or hasattr(kind, "__struct_fields__")


def is_own(kind: type) -> bool:
    # An ``Item`` is a dataclass too, but whoever passes one means its value.
    return kind.__module__.startswith("raftkv.")


def is_pydantic(kind: object) -> bool:
    return hasattr(kind, "__pydantic_validator__")


def is_handled_by_msgspec(kind: Any) -> bool:
    """Return whether msgspec writes and reads a class that it finds in a plain dataclass or a struct."""
    return is_dataclass(kind) or not is_pydantic(kind)


def has_pydantic_schema(kind: object) -> bool:
    """Return whether ``kind`` is a model of pydantic, or another of its types, such as ``HttpUrl``."""
    return is_pydantic(kind) or hasattr(kind, "__get_pydantic_core_schema__")


def dump_model(model: object, *, by_name: bool = False) -> Any:
    """Convert a model to dicts and lists. With ``by_name``, pydantic's fields don't get their aliases."""
    dump_field = _dump_field_by_name if by_name else _dump_field
    if is_pydantic(type(model)):
        return dump_field(model)
    if not is_model(model):
        raise _make_type_error(model)
    return msgspec.to_builtins(model, str_keys=True, enc_hook=dump_field)


def dump_any(value: object) -> Any:
    """Convert any value as if it were a field of a dataclass."""
    return msgspec.to_builtins(value, str_keys=True, enc_hook=_dump_field)


@lru_cache(maxsize=CACHED_TYPES)
def get_adapter(kind: Any) -> TypeAdapter[Any]:
    return TypeAdapter(kind)


def list_schemas(adapter: TypeAdapter[Any]) -> Iterator[dict[str, Any]]:
    """Yield each dict in pydantic's core schema, such as those of fields and configurations."""
    pending: list[Any] = [adapter.core_schema]
    while pending:
        schema = pending.pop()
        if isinstance(schema, dict):
            yield schema
            pending += schema.values()
        elif isinstance(schema, list | tuple):
            pending += schema


def refuse(path: FieldPath, problem: str) -> NoReturn:
    """Raise the error for a value that would lose data. ``problem`` continues a sentence about the field."""
    raise ValueError(f"the value can't be stored, because {name_field(path)} {problem}") from None


def name_field(path: FieldPath) -> str:
    return f"its field {'.'.join(map(str, path))!r}" if path else "it"


def _dump_field(value: object, *, by_name: bool = False) -> Any:
    """Convert what msgspec can't."""
    kind: Any = type(value)
    if has_pydantic_schema(kind):
        by_alias = not by_name and _reads_its_aliases(kind)
        try:
            # Its warnings would show values, and reading back finds what they are about.
            return get_adapter(kind).dump_python(
                value, mode="json", by_alias=by_alias, round_trip=True, warnings=False
            )
        except TypeError as error:  # For most values that don't fit their field, it raises ``ValueError``.
            raise ValueError(f"{kind.__name__} fails to convert the value to JSON") from error
    if isinstance(value, date | time):  # A subclass, such as freezegun's.
        return value.isoformat().replace("+00:00", "Z")
    if isinstance(value, PurePath):
        return str(value)
    raise _make_type_error(value)


def _dump_field_by_name(value: object) -> Any:
    return _dump_field(value, by_name=True)


def _make_type_error(value: object) -> TypeError:
    return TypeError(f"an object of type {type(value).__name__} can't be stored as JSON: convert it first")


@lru_cache(maxsize=CACHED_TYPES)
def _reads_its_aliases(kind: Any) -> bool:
    """Return False if a field has an alias only for output. Stored under that name, it couldn't be read."""
    for schema in list_schemas(get_adapter(kind)):
        name, inputs = schema.get("serialization_alias"), schema.get("validation_alias")
        # ``inputs`` is a name, a path, or a list of alternative paths.
        is_read = inputs in (name, [name]) or (isinstance(inputs, list) and [name] in inputs)
        if isinstance(name, str) and not is_read:
            return False
    return True
