"""The check that a model's class reads it back with the same data, and the errors that say why it doesn't.

No message has a field's value, which may be confidential. So a library's or a validator's own message is
shown only if it can't contain one.
"""

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from enum import Enum
from math import isfinite
from typing import Any, NoReturn

from raftkv.client.values.models import (
    FieldPath,
    MisreadFieldError,
    dump_any,
    get_adapter,
    is_pydantic,
    refuse,
)
from raftkv.client.values.same_data import (
    Difference,
    find_difference,
    infer_parameters,
    is_masked,
    open_parameters,
)
from raftkv.client.values.type_hints import has_fields, list_fields
from raftkv.client.values.typed_json import get_reader

_WAY_OUT = "Fix the value or the class, or put a dict"
_MASKED = (
    "a secret, of which only the mask would be left. To store it in plain text, use its get_secret_value(), "
    "in a field_serializer if it belongs to a pydantic model"
)
_MSGSPEC_LOCATION = re.compile(r" - at (?:`key` in )?`\$([^`]*)`$")


def check_read_back(value: Any, data: bytes, kind: Any = None, *, path: FieldPath = ()) -> None:
    """Raise ``ValueError`` unless ``kind``, by default the value's class, reads ``data`` as ``value``.

    ``path`` leads to ``value`` from the whole that is stored.
    """
    own_kind: Any = type(value)
    try:
        read_as_kind = get_reader(open_parameters(own_kind) if kind is None else kind)
    except TypeError as error:
        refuse(path, f"couldn't be read back. {error}. Fix the annotation, or put a dict")
    try:
        read = read_as_kind(data)
    except Exception as error:  # A validator may raise anything.
        read = _read_with_inferred_parameters(value, data) if kind is None else None
        if read is None:
            location, reason = _describe_error(error)
            refuse((*path, *location), f"couldn't be read back by {own_kind.__name__}: {reason}. {_WAY_OUT}")
    if (difference := find_difference(value, read)) is not None:
        _refuse_difference(difference, (*path, *difference.path))


def are_read_back(models: list[Any], data: bytes) -> bool:
    """Return whether models of one class are read back from a JSON array, faster than one by one."""
    kind: Any = type(models[0])
    try:
        read = get_reader(list[open_parameters(kind)])(data)  # type: ignore[misc]
    except Exception:
        return False
    return find_difference(models, read) is None


def check_scalar(value: object, path: FieldPath) -> None:
    if isinstance(value, float):
        if not isfinite(value):
            refuse(path, f"is {value}, which is not JSON compliant. Use None or text instead")
    elif is_masked(value):
        refuse(path, f"is {_MASKED}")


def check_unique_names(mapping: Mapping[Any, Any], path: FieldPath) -> None:
    keys_by_name: dict[str, object] = {}
    for key in mapping:
        if is_masked(key):
            refuse(path, f"has a key that is {_MASKED}")
        if (first := keys_by_name.setdefault(_name_key(key), key)) is not key:
            problem = f"has the keys {first!r} and {key!r}, which are the same in JSON. Use text for all keys"
            refuse(path, problem)


def refuse_unwritable(model: Any, error: ValueError, path: FieldPath) -> NoReturn:
    """Name the field that made a model's conversion to JSON fail with ``error``."""
    if has_fields(type(model)) and (name := _find_unwritable_field(model)):
        refuse_unwritable(getattr(model, name), error, (*path, name))
    if isinstance(error, UnicodeDecodeError):
        advice = 'In a pydantic model, set ser_json_bytes and val_json_bytes to "base64"'
        refuse(path, f"has bytes that aren't UTF-8. {advice}")
    if isinstance(error, UnicodeEncodeError):
        refuse(path, "has text with surrogates, which UTF-8 can't represent")
    refuse(path, f"has the type {type(model).__name__}, and can't be converted to JSON. {_WAY_OUT}")


def _find_unwritable_field(model: Any) -> str | None:
    kind: Any = type(model)
    for name in list_fields(kind):
        try:
            if is_pydantic(kind):
                get_adapter(kind).dump_json(model, include={name}, warnings=False)
            else:
                json.dumps(dump_any(getattr(model, name, None)), ensure_ascii=False).encode()
        except TypeError, ValueError:
            return name
    return None


def _read_with_inferred_parameters(model: Any, data: bytes) -> Any:
    """A generic class may use its fields while it is read, so that JSON won't do for them."""
    with suppress(Exception):
        if (kind := infer_parameters(model)) is not type(model):
            return get_reader(kind)(data)
    return None


def _describe_error(error: BaseException) -> tuple[FieldPath, str]:
    """Return where reading has failed, and why."""
    if isinstance(error, MisreadFieldError):
        return error.path, error.reason
    library = type(error).__module__
    if library.startswith("pydantic") and hasattr(error, "errors"):
        first = error.errors()[0]
        # Only pydantic's own errors have a URL. Those with this context quote the input or a validator.
        if "url" in first and {"error", "tag", "encoding_error"}.isdisjoint(first.get("ctx", ())):
            return first["loc"], first["msg"]
        return first["loc"], f"it fails validation ({first['type']})"
    if library.startswith("msgspec"):
        reason, location, *_ = *_MSGSPEC_LOCATION.split(str(error)), ""
        path = tuple(re.findall(r"[^.\[\]]+", location))
        if error.__cause__ is not None:
            inner_path, reason = _describe_error(error.__cause__)
            return (*path, *inner_path), reason
        return path, reason if reason.startswith(("Expected `", "Object missing")) else "it fails validation"
    return (), f"its validation raises {type(error).__name__}"


def _refuse_difference(difference: Difference, path: FieldPath) -> NoReturn:
    written, read = difference.written, difference.read
    check_scalar(written, path)
    if isinstance(written, Mapping):
        check_unique_names(written, path)
    if has_fields(type(written)) and isinstance(read, dict | list) and difference.path:
        # If the field has no type, the fault is in the model that it holds.
        check_read_back(written, json.dumps(dump_any(read)).encode(), path=path)
    if read is ...:
        refuse(path, f"wouldn't be read back. {_WAY_OUT}")
    if type(written) is not type(read):
        names = f"{type(read).__name__}, not as {type(written).__name__}"
        refuse(path, f"would be read back as {names}. {_WAY_OUT}")
    refuse(path, f"would be read back with another value, as if it were excluded or converted. {_WAY_OUT}")


def _name_key(key: object) -> str:
    """Return the name that a dict key has in JSON."""
    if type(key) is int:
        return str(key)
    if key is None or isinstance(key, int | float):
        return json.dumps(key)
    if isinstance(key, str):
        return key
    return str(key.value if isinstance(key, Enum) else key)
