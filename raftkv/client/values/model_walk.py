"""Finds the models within a value, each with the JSON that it was read from."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain, repeat
from typing import Any, NamedTuple

from raftkv.client.values.models import FieldPath
from raftkv.client.values.type_hints import has_fields, list_fields

_COLLECTIONS = (list, tuple, set, frozenset, deque)


class FoundModel(NamedTuple):
    """A model within a value.

    Attributes:
        stored: Its decoded JSON, or None if that is unknown. It may be another element's, if a
            ``__post_init__`` has reordered a list.
        path: The names of the fields that lead to it.
        is_hashed: Whether it is in a set, so that it must not change.
    """

    model: Any
    stored: Any
    path: FieldPath
    is_hashed: bool


def find_models(
    value: object, stored: object = None, list_names: Callable[[Any], Iterable[str]] = list_fields
) -> Iterator[FoundModel]:
    """Yield each model in ``value``. ``list_names`` returns the fields of a class to look into."""
    pending: list[tuple[Any, Any, FieldPath, bool]] = [(value, stored, (), False)]
    is_model: dict[type, bool] = {}
    # A ``__post_init__`` may link a model to its parent.
    seen = set()
    while pending:
        part, form, path, is_hashed = pending.pop()
        kind = type(part)
        if kind not in is_model:
            is_model[kind] = has_fields(kind)
        if is_model[kind] and id(part) not in seen:
            seen.add(id(part))
            yield FoundModel(part, form, path, is_hashed)
            for name in list_names(kind):
                inner = form.get(_get_stored_name(kind, name)) if isinstance(form, dict) else None
                pending.append((getattr(part, name, None), inner, (*path, name), is_hashed))
        elif isinstance(part, (Mapping, *_COLLECTIONS)):
            is_hashed = is_hashed or isinstance(part, set | frozenset)
            elements = part.values() if isinstance(part, Mapping) else part
            forms = chain(_list_stored_elements(part, form), repeat(None))
            pending += zip(elements, forms, repeat(path), repeat(is_hashed), strict=False)


def _get_stored_name(kind: Any, name: str) -> Any:
    renamed = getattr(kind, "__struct_encode_fields__", None)
    return renamed[kind.__struct_fields__.index(name)] if renamed else name


def _list_stored_elements(collection: Any, stored: object) -> Iterable[object]:
    """Return the JSON of a collection's elements, or of a mapping's values."""
    if isinstance(collection, Mapping) and isinstance(stored, dict):
        # A ``TypedDict`` drops unknown keys, and other mappings may convert theirs.
        return map(stored.get, collection) if collection.keys() <= stored.keys() else stored.values()
    return stored if isinstance(stored, list) else ()
