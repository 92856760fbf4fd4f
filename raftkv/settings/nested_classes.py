"""Gives a nested settings class with an ``env_prefix`` its own variables, which it would read from a file.

Passing them as the field's value replaces the field's default. So they are passed only where the class is
created anyway, and together with the arguments of that default.
"""

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from pydantic import BaseModel
from pydantic.fields import FieldInfo
from pydantic_settings import BaseSettings, DotEnvSettingsSource, EnvSettingsSource

from raftkv.base.setting_types import StoredSetting
from raftkv.settings.fields import iter_alias_paths, iter_union_members, list_input_names, merge_dicts
from raftkv.settings.variables import Variables


@dataclass(frozen=True)
class NestedVariables:
    """The keys under ``prefix``. ``earlier_sources`` names the settings sources that override them."""

    settings: Mapping[str, StoredSetting]
    prefix: str
    earlier_sources: Collection[str]
    # Returns a model's input under each field's first alias, at any depth, so that inputs can be merged.
    normalize: Callable[[type[BaseModel], dict[str, Any]], dict[str, Any]]

    def read(
        self, model: type[BaseModel], given: Mapping[str, Any], parents: tuple[type, ...] = ()
    ) -> dict[str, Any]:
        """Return the input for the models in the fields of ``model``, whose other input is ``given``."""
        classes = {name: _get_nested_model(field) for name, field in model.model_fields.items()}
        result: dict[str, Any] = {}
        for name, cls in classes.items():
            aliases = _list_plain_aliases(model, name)
            own_input: Any = next((given[alias] for alias in aliases if alias in given), {})
            if cls is None or cls in parents or not aliases or not isinstance(own_input, dict):
                continue
            values = self._read_class(cls)
            values |= self.normalize(cls, values)
            values = merge_dicts(self.read(cls, merge_dicts(values, own_input), (*parents, model)), values)
            if not values:
                continue
            field = model.model_fields[name]
            if own_input or field.is_required() or field.default_factory is cls:
                result[aliases[0]] = values
            # Two defaults of one class may have been given different prefixes, which they don't reveal.
            elif (
                list(classes.values()).count(cls) == 1
                and (arguments := _infer_arguments_of_default(field, cls)) is not None
            ):
                result[aliases[0]] = values | arguments
        return result

    def _read_class(self, cls: type[BaseModel]) -> dict[str, Any]:
        if not (issubclass(cls, BaseSettings) and cls.model_config.get("env_prefix")):
            return {}
        values, extras = Variables(cls, self.settings, self.prefix).read()
        if cls.model_config.get("extra") == "allow":
            # The outer class may ignore case, even if this one doesn't.
            taken = {alias.lower() for name in cls.model_fields for alias in list_input_names(cls, name)}
            values |= {name: value for name, value in extras.items() if name.lower() not in taken}
        # The outer class's sources don't know this prefix, so they can't override these values themselves.
        for source in (DotEnvSettingsSource, EnvSettingsSource):
            if values and source.__name__ in self.earlier_sources:
                overrides = source(cls)()
                values = {
                    name: merge_dicts(value, overrides.get(name, value)) for name, value in values.items()
                }
        return values


def _get_nested_model(field: FieldInfo) -> type[BaseModel] | None:
    match list(iter_union_members(field.annotation)):
        case [type() as cls] if issubclass(cls, BaseModel):
            return cls
    return None


def _list_plain_aliases(model: type[BaseModel], name: str) -> list[str]:
    return [path[0] for path in iter_alias_paths(model, name) if len(path) == 1]


def _infer_arguments_of_default(field: FieldInfo, cls: type[BaseModel]) -> dict[str, Any] | None:
    """Return what sets the field's default apart from ``cls()``, or None if the default isn't a ``cls``."""
    try:
        default = field.get_default(call_default_factory=True, validated_data={})
    except ValueError:
        # The factory lacks a required variable, which may be among the keys.
        return {}
    except KeyError:
        # The factory needs the values of other fields.
        return None
    if type(default) is not cls:
        return None
    plain: dict[str, Any] = {}
    with suppress(ValueError):
        plain = dict(cls())
    return {
        alias: value
        for name, value in default
        if name in cls.model_fields and name in default.model_fields_set
        if name not in plain or plain[name] != value
        for alias in _list_plain_aliases(cls, name)[:1]
    }
