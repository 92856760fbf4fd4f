"""JSON schemas of request and response bodies: they check requests, and are part of the OpenAPI document.

Bytes that aren't UTF-8 are in ``name_base64`` instead of ``name``. In msgpack, they are bytes in ``name``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from raftkv import errors
from raftkv.base.durations import PATTERN
from raftkv.errors import BadRequest, RaftkvError
from raftkv.kv.store.lease import MAX_ID, MIN_ID, MIN_TTL_MS
from raftkv.kv.store.row import MAX_REVISION

Schema = dict[str, Any]

COMPONENTS: dict[str, Schema] = {}
"""The schemas that have a name in the OpenAPI document."""

_TYPES = {"boolean": bool, "integer": int, "string": str, "null": type(None)}


def ref(name: str) -> Schema:
    return {"$ref": f"#/components/schemas/{name}"}


def component(name: str, schema: Schema) -> Schema:
    """Give ``schema`` a name, and return a reference to it."""
    if name in COMPONENTS:
        raise ValueError(f"two schemas are called {name}")
    COMPONENTS[name] = schema
    return ref(name)


def number(low: int = 0, high: int = MAX_REVISION, **more: Any) -> Schema:
    return {"type": "integer", "minimum": low, "maximum": high, **more}


def text(**more: Any) -> Schema:
    return {"type": "string", **more}


def or_null(schema: Schema) -> Schema:
    if isinstance(schema.get("type"), str) and "enum" not in schema:
        return {**schema, "type": [schema["type"], "null"]}
    return {"anyOf": [schema, {"type": "null"}]}


def array(items: Schema) -> Schema:
    return {"type": "array", "items": items}


def record(
    required: Mapping[str, Schema] | None = None,
    optional: Mapping[str, Schema] | None = None,
    *,
    data: Mapping[str, Schema] | None = None,
    optional_data: Mapping[str, Schema] | None = None,
    exclusive: Sequence[tuple[str, str]] = (),
    is_open: bool = False,
) -> Schema:
    """An object. ``data``: required fields of bytes, each as ``name`` or ``name_base64``. ``exclusive``:
    fields that can't be given together. ``is_open``: later releases may add fields.
    """
    required, data, optional_data = required or {}, data or {}, optional_data or {}
    bytes_fields = {**data, **optional_data}
    schema: Schema = {
        "type": "object",
        "properties": {
            **bytes_fields,
            **{f"{name}_base64": ref("Base64") for name in bytes_fields},
            **required,
            **(optional or {}),
        },
    }
    if required:
        schema["required"] = list(required)
    rules: list[Schema] = [
        {"oneOf": [{"required": [name]}, {"required": [f"{name}_base64"]}]} for name in data
    ]
    pairs = [*exclusive, *((name, f"{name}_base64") for name in optional_data)]
    rules += [{"not": {"required": list(pair)}} for pair in pairs]
    if rules:
        schema |= rules[0] if len(rules) == 1 else {"allOf": rules}
    if not is_open:
        schema["additionalProperties"] = False
    return schema


def field_names(schema: Schema) -> str:
    """The fields of an object, for an error message."""
    return ", ".join(_resolved(schema)["properties"])


def _resolved(schema: Schema) -> Schema:
    return COMPONENTS[schema["$ref"].rpartition("/")[2]] if "$ref" in schema else schema


def check_fields(document: Mapping[str, Any], schema: Schema) -> None:
    """Raises ``BadRequest`` if the object has an unknown field, or lacks a required one, or if a text, number
    or flag has another type or range than in ``schema``. Other fields aren't checked.
    """
    schema = _resolved(schema)
    fields, required = schema["properties"], schema.get("required", ())
    if document.keys() - fields.keys() or not document.keys() >= set(required):
        optional = ", ".join(name for name in fields if name not in required)
        names = ", ".join(required) or "none"
        faults = [f"unknown field {name!r:.100}" for name in document if name not in fields]
        faults += [f"missing field {name!r}" for name in required if name not in document]
        raise BadRequest(f"{faults[0]}. Required fields: {names}; optional: {optional or 'none'}")
    for name, value in document.items():
        types = fields[name].get("type", "any")
        types = [types] if isinstance(types, str) else types
        if not _TYPES.keys() >= set(types) or (type(value) is bytes and f"{name}_base64" in fields):
            continue
        if type(value) not in [_TYPES[each] for each in types]:
            raise BadRequest(f"{name} must be of type {' or '.join(types)}, got {value!r}")
        if fields[name].get("not") == {"const": value}:
            raise BadRequest(f"{name} can't be {value}")
        if type(value) is int:
            low, high = fields[name]["minimum"], fields[name]["maximum"]
            if not low <= value <= high:
                raise BadRequest(f"{name} must be a whole number from {low} to {high}, got {value}")


# -- schemas that several routes use -----------------------------------------------------------------------

FLAG: Schema = {"type": "boolean"}
KEY_FIELD = text(minLength=1, pattern="^[^\\x00]")
NAME_FIELD = text(minLength=1)
NODE_FIELD = text(pattern="^[A-Za-z0-9._-]{1,64}$")
LEASE_FIELD = number(MIN_ID, MAX_ID) | {"not": {"const": 0}}
TTL_FIELD: Schema = {
    "type": ["string", "number"],
    "pattern": f"^{PATTERN}$",
    "minimum": MIN_TTL_MS / 1000,
    "examples": ["30s", 30],
}
ERROR_CODE = text(
    enum=sorted(
        {
            kind.code
            for kind in vars(errors).values()
            if isinstance(kind, type) and issubclass(kind, RaftkvError)
        }
    )
)
component(
    "Base64",
    text(
        contentEncoding="base64", pattern="^(?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$"
    ),
)
ITEM_FIELDS = {
    "create_revision": number(),
    "mod_revision": number(),
    "version": number(1),
    "lease": or_null(LEASE_FIELD),
    "content_type": or_null(text()),
}
ENVELOPE = component("Envelope", record(ITEM_FIELDS, data={"key": KEY_FIELD, "value": text()}))
KEY_ONLY = component("KeyOnly", record(data={"key": KEY_FIELD}))
DELETED = component("Deleted", record({"deleted": number(), "revision": number()}))
