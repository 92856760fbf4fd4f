"""A value together with the JSON that it is written as, as a tree of its objects and arrays."""

import json
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, is_dataclass
from functools import lru_cache
from typing import Any, NamedTuple

import msgspec

from raftkv.client.values.models import CACHED_TYPES, FieldPath, is_pydantic
from raftkv.client.values.same_data import get_origin_class
from raftkv.client.values.type_hints import has_fields, list_fields

# A name in a JSON object, or an index in an array.
type Slot = Any

# Numbers stay text, so that they keep their spelling and precision.
_decode = json.JSONDecoder(parse_float=msgspec.Raw, parse_int=msgspec.Raw, parse_constant=msgspec.Raw).decode


@dataclass(slots=True, eq=False)
class Part:
    """A JSON object or array, and the Python object that it was written from.

    Attributes:
        value: The Python object, or None if a custom serializer has made up the JSON.
        document: The JSON.
        kind: The class of a model or named tuple. For anything else, ``dict`` or ``list``.
        path: The slots that lead here from the whole value.
        parts: The objects and arrays within, by slot.
    """

    value: Any
    document: Any
    kind: Any
    path: FieldPath
    parts: dict[Slot, Part]

    @property
    def id(self) -> bytes | None:
        """The field ``id`` as JSON, or None if there is none."""
        if type(self.document) is not dict:
            return None
        own_id = self.document.get(map_output_names(self.kind, self.document).get("id", "id"))
        return None if own_id is None else encode_document(own_id)

    def walk(self) -> Iterator[Part]:
        yield self
        for part in self.parts.values():
            yield from part.walk() if part.parts else (part,)


class _Traits(NamedTuple):
    """What a merge asks about the class of each part. Asking the class itself is slow."""

    has_fields: bool
    is_root_model: bool
    is_plain_dataclass: bool
    # ``Part.kind`` for a model or a named tuple, and otherwise None.
    record_kind: Any


def decode_document(data: bytes) -> Any:
    return _decode(data.decode())


encode_document = msgspec.json.encode


def list_slots(document: Any) -> dict[Slot, Any]:
    return document if type(document) is dict else dict(enumerate(document))


def pair_with_json(value: Any, document: Any, path: FieldPath = ()) -> Part:
    """Return the tree of ``value``, which is written as the object or array ``document``."""
    kind: Any = type(value)
    traits = _get_traits(kind)
    if traits.is_root_model:
        return pair_with_json(value.root, document, path)
    parts: dict[Slot, Part] = {}
    values = None
    for slot, inner in document.items() if type(document) is dict else enumerate(document):
        if type(inner) is dict or type(inner) is list:
            if values is None:
                values = map_values(value, document)
            if not _is_plain_text_list(inner_value := values.get(slot), inner):
                parts[slot] = pair_with_json(inner_value, inner, (*path, slot))
    return Part(value, document, traits.record_kind or type(document), path, parts)


def _is_plain_text_list(value: Any, document: Any) -> bool:
    """Such a list has neither fields nor numbers to keep, so it needs no part."""
    return type(value) is list and set(map(type, value)) == {str} and value == document


def map_output_names(kind: Any, document: dict[str, Any]) -> dict[str, str]:
    """Return the name that each of a class's attributes has in ``document``, or would have there."""
    aliases, attributes = _list_output_names(kind)
    if len(document) == len(attributes) and _get_traits(kind).is_plain_dataclass:
        # Within a pydantic model, a dataclass gets aliases that it doesn't know itself.
        is_renamed = document.keys() != attributes.keys()
        return dict(zip(attributes, document, strict=True)) if is_renamed else attributes
    if aliases == attributes:
        return aliases
    # pydantic writes a class either with its aliases, or without all of them.
    return max(aliases, attributes, key=lambda names: len(document.keys() & names.values()))


@lru_cache(maxsize=CACHED_TYPES)
def _get_traits(kind: Any) -> _Traits:
    is_record = has_fields(kind) or (issubclass(kind, tuple) and hasattr(kind, "_fields"))
    return _Traits(
        has_fields=has_fields(kind),
        is_root_model=getattr(kind, "__pydantic_root_model__", False),
        is_plain_dataclass=is_dataclass(kind) and not is_pydantic(kind),
        record_kind=get_origin_class(kind) if is_record else None,
    )


@lru_cache(maxsize=CACHED_TYPES)
def list_input_names(kind: Any) -> dict[str, tuple[str, ...]]:
    """Return the names that each of a class's attributes may be stored under, the preferred one first."""
    aliases, _ = _list_output_names(kind)
    if not is_pydantic(kind):
        return {attribute: (name,) for attribute, name in aliases.items()}
    names = {}
    for attribute, info in kind.__pydantic_fields__.items():
        choices = getattr(info.validation_alias, "choices", [info.validation_alias])
        names[attribute] = (*(each for each in choices if isinstance(each, str)), attribute)
    return names


@lru_cache(maxsize=CACHED_TYPES)
def list_computed_names(kind: Any) -> frozenset[str]:
    computed = kind.__pydantic_decorators__.computed_fields if is_pydantic(kind) else {}
    return frozenset(name for own, field in computed.items() for name in (own, field.info.alias or own))


@lru_cache(maxsize=CACHED_TYPES)
def _list_output_names(kind: Any) -> tuple[dict[str, str], dict[str, str]]:
    """Return the attributes' names in JSON, with and without aliases."""
    attributes = {name: name for name in (list_fields(kind) if has_fields(kind) else ())}
    if is_pydantic(kind):
        fields = kind.__pydantic_fields__
        return {name: info.serialization_alias or name for name, info in fields.items()}, attributes
    names = dict(zip(attributes, getattr(kind, "__struct_encode_fields__", attributes), strict=True))
    return names, names


def map_values(value: Any, document: Any) -> dict[Slot, Any]:
    """Return the Python object for each slot of ``document`` whose object is known."""
    kind: Any = type(value)
    is_model = _get_traits(kind).has_fields
    if is_model and type(document) is dict:
        names = map_output_names(kind, document)
        fields = {name: getattr(value, attribute, None) for attribute, name in names.items()}
        return (getattr(value, "__pydantic_extra__", None) or {}) | fields
    if is_model:
        return dict(enumerate(getattr(value, name, None) for name in list_array_slots(kind)))
    if isinstance(value, Mapping) and type(document) is dict:
        # Keys may be converted to text, but they keep their order.
        return dict(zip(document, value.values(), strict=True) if len(value) == len(document) else value)
    if isinstance(value, list | tuple | deque | set | frozenset) and len(value) == len(document):
        return dict(enumerate(value))
    return {}


def list_array_slots(kind: Any) -> list[str]:
    """Return the attribute at each index of a class that is written as an array. A tag's is empty."""
    has_tag = getattr(getattr(kind, "__struct_config__", None), "tag", None) is not None
    return ["", *list_fields(kind)] if has_tag else [*list_fields(kind)]
