"""Makes up for the defaults and aliases that pydantic's ``Field`` declares, and that msgspec ignores."""

import json
from dataclasses import fields, is_dataclass
from functools import cache
from typing import Any, TypeVar

from raftkv.client.values.model_walk import FoundModel, find_models
from raftkv.client.values.models import MisreadFieldError, Reader, is_handled_by_msgspec, is_pydantic
from raftkv.client.values.type_hints import list_direct_parts, list_fields, list_parts

_WAY_OUT = "Make its class a pydantic model"


class FieldOptions:
    """The options of the dataclasses that msgspec reads in the type ``kind``, which include pydantic's."""

    def __init__(self, kind: Any) -> None:
        classes = [part for part in _list_read_parts(kind) if isinstance(part, type) and is_dataclass(part)]
        self._defaults = {one: defaults for one in classes if (defaults := _list_defaults(one))}
        self._aliases = {one: aliases for one in classes if (aliases := _list_aliases(one))}
        # An alias can only be in data that has one of these. JSON may escape any character.
        keys = {key for aliases in self._aliases.values() for _, key in aliases}
        self._signs_of_alias = [
            b"\\u",
            b"\\/",
            *(json.dumps(key, ensure_ascii=False).encode() for key in keys),
        ]
        self._list_names = cache(self._list_fields_to_search)

    def add_to(self, read: Reader) -> Reader:
        def read_and_apply(data: bytes) -> Any:
            value = read(data)
            self.apply(value, data)
            return value

        return read_and_apply if self._defaults or self._aliases else read

    def apply(self, value: object, data: bytes) -> None:
        """Fill in the defaults of what msgspec has read from ``data``. Raise if it has skipped an alias."""
        may_have_alias = self._aliases and any(sign in data for sign in self._signs_of_alias)
        if not (may_have_alias or self._defaults):
            return
        for found in find_models(value, json.loads(data) if may_have_alias else None, self._list_names):
            kind = type(found.model)
            if isinstance(found.stored, dict):
                for name, key in self._aliases.get(kind, ()):
                    _refuse_skipped_alias(found, name, key)
            for name, info in self._defaults.get(kind, ()):
                _fill_default_if_missing(found, name, info)

    def _list_fields_to_search(self, kind: Any) -> list[str]:
        """Return the fields in which msgspec may have read a dataclass with options."""
        if not is_handled_by_msgspec(kind):
            return []
        wanted = [*self._defaults, *self._aliases]
        return [
            name
            for name, hint in list_fields(kind).items()
            if any(isinstance(part, TypeVar) or part in wanted for part in _list_read_parts(hint))
        ]


def _list_read_parts(kind: Any) -> list[Any]:
    return list_parts(kind, enters=is_handled_by_msgspec)


def _is_field_info(part: object) -> bool:
    return type(part).__module__.startswith("pydantic") and hasattr(part, "validation_alias")


def _list_defaults(kind: Any) -> list[tuple[str, Any]]:
    """Return the fields whose default is a ``Field``, each with that ``Field``."""
    return [(field.name, field.default) for field in fields(kind) if _is_field_info(field.default)]


def _fill_default_if_missing(found: FoundModel, name: str, info: Any) -> None:
    """msgspec leaves a missing field to the class's attribute: the ``Field``, or a shared default."""
    model = found.model
    current = getattr(model, name, None)
    if isinstance(current, type(info)):
        if info.is_required():
            raise MisreadFieldError((*found.path, name), "it is missing")
        was_used = found.is_hashed or hasattr(model, "__post_init__")
        if was_used or info.validate_default or info.default_factory_takes_validated_data:
            reason = f"it is missing, and only pydantic can set its default. {_WAY_OUT}"
            raise MisreadFieldError((*found.path, name), reason)
    elif info.validate_default or current is not info.default or name in getattr(model, "__dict__", (name,)):
        return
    object.__setattr__(model, name, info.get_default(call_default_factory=True))


def _list_aliases(kind: Any) -> list[tuple[str, str]]:
    """Return the names of a dataclass's fields, each with another key at which pydantic would look for it."""
    infos = list(getattr(kind, "__pydantic_fields__", {}).items()) or [
        *_list_defaults(kind),
        *((name, part) for name, hint in list_fields(kind).items() for part in list_direct_parts(hint)),
    ]
    aliases = [(name, info.validation_alias) for name, info in infos if _is_field_info(info)]
    generator: Any = getattr(kind, "__pydantic_config__", {}).get("alias_generator")
    for name in list_fields(kind) if generator and not is_pydantic(kind) else ():
        generated = [generator(name)] if callable(generator) else generator.generate_aliases(name)[:2]
        aliases += [(name, alias) for alias in generated]
    return [(name, key) for name, alias in aliases for key in _list_keys(alias) if key != name]


def _list_keys(alias: Any) -> list[str]:
    """Return the keys at which pydantic starts to look, for a name, ``AliasChoices`` or an ``AliasPath``."""
    if alias is None:
        return []
    if isinstance(alias, str):
        return [alias]
    if hasattr(alias, "choices"):
        return [key for choice in alias.choices for key in _list_keys(choice)]
    return [alias.path[0]]


def _refuse_skipped_alias(found: FoundModel, name: str, key: str) -> None:
    if key in found.stored and name not in found.stored:
        raise MisreadFieldError(
            (*found.path, key), f"that is an alias, which only pydantic reads. {_WAY_OUT}"
        )
