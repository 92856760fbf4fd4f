"""A source for pydantic-settings. It needs ``pip install 'raftkv[pydantic]'``."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from types import NoneType, UnionType
from typing import Annotated, Any, Union, get_args, get_origin

from pydantic import AliasChoices, AliasPath, BaseModel, Json, RootModel
from pydantic.fields import FieldInfo
from pydantic_settings import BaseSettings, PydanticBaseSettingsSource

from raftkv.client.encoding import folder_prefix
from raftkv.client.recipes.view import AsyncView
from raftkv.client.results import Item
from raftkv.client.sync.view import View

__all__ = ["RaftkvSettingsSource"]


class RaftkvSettingsSource(PydanticBaseSettingsSource):
    """Takes settings from the keys under a prefix. Return it from ``settings_customise_sources``.

    The key ``config/db/port`` sets the field ``port`` of the model in the field ``db``. A list, a dict or a
    model can also be JSON in one key. Fields are found by their aliases, in any case unless the settings are
    ``case_sensitive``. Keys that belong to no field of the settings are ignored.
    """

    def __init__(
        self, settings_cls: type[BaseSettings], keys: View | AsyncView | dict[str, Item], prefix: str
    ) -> None:
        """Create a source. It reads the keys whenever the settings are created.

        Args:
            settings_cls: The class of the settings.
            keys: A view, or one of its states, as ``on_change`` and ``changes`` provide them.
            prefix: What comes before the names of the fields, such as ``"config/"``. ``"config"`` means
                the same.
        """
        super().__init__(settings_cls)
        self._keys = keys
        self._prefix = folder_prefix(prefix)

    def get_field_value(self, field: FieldInfo, field_name: str) -> tuple[Any, str, bool]:
        """Return no value. The base class requires this method, but all fields are read from one revision."""
        return None, field_name, False

    def __call__(self) -> dict[str, Any]:
        """Return the values of the fields.

        Raises:
            ValueError: A key has a value, and there are also keys below it. Or the keys of one field differ
                only in their case.
            RaftkvError: The view couldn't start.
        """
        tree: dict[str, Any] = {}
        for key, item in sorted(self._keys.items()):
            if key.startswith(self._prefix) and key != self._prefix and not key.endswith("/"):
                _insert(tree, key.removeprefix(self._prefix).split("/"), item.value)
        return self._fields(self.settings_cls, tree, self.current_state)[0]

    def _fields(
        self, model: type[BaseModel], given: Mapping[str, Any], earlier: Mapping[str, Any]
    ) -> tuple[dict[str, Any], set[str]]:
        """Returns the values of the model's fields, and which of the ``given`` names belong to fields.

        Each value is under its field's first alias. pydantic-settings merges the sources by name, and
        pydantic prefers the first alias: with another one, a source of lower priority could win. For the
        same reason, a field that the ``earlier`` sources have set keeps the alias that they have used.
        """
        fold = str if self.config.get("case_sensitive") else str.lower
        spelled: dict[str, list[str]] = {}
        for each in given:
            spelled.setdefault(fold(each), []).append(each)
        values, known = dict[str, Any](), set[str]()
        for name, field in model.model_fields.items():
            paths = list(_paths(model, name, field))
            found = [(path, self._only(spelled[fold(path[0])])) for path in paths if fold(path[0]) in spelled]
            known.update(each for _, each in found)
            for path, each in found:
                # pydantic looks up the rest of the path.
                if len(path) > 1:
                    values[path[0]] = self._value(dict, given[each], None, name, field)
                    continue
                aliases = [other[0] for other in paths if len(other) == 1]
                alias = next((other for other in aliases if other in earlier), aliases[0])
                values[alias] = self._value(field.annotation, given[each], earlier.get(alias), name, field)
                break
        return values, known

    def _only(self, spellings: list[str]) -> str:
        """Returns the one name under which a field is given. Raises ``ValueError`` if there are several."""
        if len(spellings) > 1:
            names = " and ".join(map(repr, spellings))
            raise ValueError(f"{names} under {self._prefix!r} are the same setting: keep only one of them")
        return spellings[0]

    def _value(self, annotation: Any, given: Any, earlier: Any, name: str, field: FieldInfo) -> Any:
        """Converts ``given`` to what pydantic expects for ``annotation``.

        ``given`` is the value of a key as bytes, the keys below a name as a dict, or a part of some JSON.
        """
        if isinstance(given, _Conflict):
            raise ValueError(
                f"the setting {name!r} under {self._prefix!r} has both a value and keys below it"
            )
        members = list(_members(annotation))
        kinds = [kind for each in members if isinstance(kind := get_origin(each) or each, type)]
        if isinstance(given, bytes) and bytes not in kinds:
            # pydantic reports an invalid value later, with the name of the field.
            with suppress(ValueError):
                given = given.decode()
                is_json = any(isinstance(each, Json) for each in field.metadata)  # type: ignore[misc]
                if any(map(_is_container, kinds)) and not is_json:
                    decoded = self.decode_complex_value(name, field, given)
                    given = decoded if isinstance(decoded, list | dict) or str not in kinds else given
        if not isinstance(given, dict):
            return given
        earlier = earlier if isinstance(earlier, dict) else {}
        only = kinds[0] if len(members) == len(kinds) == 1 else object
        values, known, inner = dict[str, Any](), set[str](), Any
        if issubclass(only, BaseModel) and not issubclass(only, RootModel):
            values, known = self._fields(only, given, earlier)
        elif issubclass(only, Mapping) and get_args(members[0]):
            inner = get_args(members[0])[-1]
        rest = {
            key: self._value(inner, each, earlier.get(key), key, field)
            for key, each in given.items()
            if key not in known
        }
        return rest | values


class _Conflict:
    """Stands for a name that has a value, and keys below it. That only matters if it is a setting."""


def _insert(tree: dict[str, Any], path: list[str], value: bytes) -> None:
    name, *rest = path
    if not rest:
        tree[name] = _Conflict() if name in tree else value
    elif isinstance(tree.setdefault(name, {}), dict):
        _insert(tree[name], rest, value)
    else:
        tree[name] = _Conflict()


def _paths(model: type[BaseModel], name: str, field: FieldInfo) -> Iterator[list[Any]]:
    """Yields the paths at which pydantic looks for a field, in pydantic's order."""
    config, alias = model.model_config, field.validation_alias
    has_alias = alias is not None and config.get("validate_by_alias", True)
    if has_alias:
        for each in alias.choices if isinstance(alias, AliasChoices) else [alias]:
            yield each.path if isinstance(each, AliasPath) else [each]
    if not has_alias or config.get("validate_by_name") or config.get("populate_by_name"):
        yield [name]


def _members(annotation: Any) -> Iterator[Any]:
    """Yields the types that an annotation allows, other than None."""
    if get_origin(annotation) is Annotated:
        yield from _members(get_args(annotation)[0])
    elif get_origin(annotation) in (Union, UnionType):
        for each in get_args(annotation):
            yield from _members(each)
    elif annotation is not NoneType:
        yield annotation


def _is_container(kind: type) -> bool:
    return is_dataclass(kind) or (
        issubclass(kind, BaseModel | Collection) and not issubclass(kind, str | bytes)
    )
