"""Pydantic settings loaded from the keys under a prefix. Requires raftkv's ``pydantic`` extra.

``RaftkvSettingsSource`` is a source for pydantic-settings. ``LiveSettings`` reloads a model whenever its keys
change.

A stored value is *typed* if its content type records how to parse it, as for the values that ``raftkv sync``
writes. An *untyped* value is decoded according to its field's annotation. If a field rejects a typed value,
the *untyped fallback* decodes it as if it were untyped: a ``str`` field gets "8080" for the number 8080.

A model's validators may accept a value that the field's type alone rejects. So the stored types are tried at
three levels, from the outside in, and the first level that accepts them keeps them:

1. The whole model, only in ``LiveSettings``: ``_create_model``.
2. A nested model, dict or list: ``_convert_preferring_stored_types``.
3. One key's value, or a number in a list: ``_decode_setting``. Only this level performs the fallback.

Keys that are named with the class's ``env_prefix`` or ``env_nested_delimiter`` take another way:
pydantic-settings decodes them, as it would the lines of a .env file. See ``variables.py``.
"""

import json
import logging
import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, suppress
from copy import deepcopy
from dataclasses import dataclass, is_dataclass, replace
from decimal import Decimal
from functools import lru_cache, reduce
from itertools import chain, repeat
from typing import (
    Any,
    Literal,
    Self,
    cast,
    get_args,
    get_origin,
    get_type_hints,
    overload,
)

from pydantic import BaseModel, Json, RootModel, TypeAdapter, ValidationError
from pydantic.fields import FieldInfo
from pydantic_settings import BaseSettings, PydanticBaseSettingsSource, SettingsError

from raftkv.base.setting_types import LITERAL_CONTENT_TYPE, StoredSetting, parse_boolean
from raftkv.client.async_client import AsyncClient
from raftkv.client.encoding import to_directory_prefix
from raftkv.client.native import create_native_lock
from raftkv.client.recipes.view import AsyncView
from raftkv.client.results import Item
from raftkv.client.sync.client import Client
from raftkv.client.sync.view import View
from raftkv.settings.fields import iter_alias_paths, iter_union_members, list_input_names, merge_dicts
from raftkv.settings.nested_classes import NestedVariables
from raftkv.settings.variables import AmbiguousKeysError, Variables, may_be_from_env_file

__all__ = ["LiveSettings", "RaftkvSettingsSource"]


# No ``NullHandler``, so that errors are printed even if the application doesn't configure logging.
_logger = logging.getLogger(__name__)


class LiveSettings[M: BaseModel, V: View | AsyncView = View]:
    """Settings that reload when the keys under a prefix change, and keep their last valid state.

    Keys map to fields as in ``RaftkvSettingsSource``. An invalid change is ignored entirely, and logged once
    to ``raftkv.settings``, without values. The object sends no request before its first use and keeps working
    after a fork, so it can be a global variable. It needs the permissions ``read,watch``.

    With an ``AsyncClient``, enter ``async with settings`` first. It loads the keys, and raises like
    ``current``, which then never waits.

    In a sharded store, a prefix without a ``{tag}`` is polled, and isn't read at one revision: see ``View``.

    Attributes:
        view: The view of the keys. Use it for ``wait_for``, ``is_current`` and ``close``.
    """

    @overload
    def __init__(
        self: LiveSettings[M, View],
        model: type[M],
        client: Client,
        prefix: str,
        *,
        cache: str | os.PathLike[str] | None = None,
    ) -> None: ...
    @overload
    def __init__(
        self: LiveSettings[M, AsyncView],
        model: type[M],
        client: AsyncClient,
        prefix: str,
        *,
        cache: str | os.PathLike[str] | None = None,
    ) -> None: ...
    def __init__(
        self,
        model: type[M],
        client: Client | AsyncClient,
        prefix: str,
        *,
        cache: str | os.PathLike[str] | None = None,
    ) -> None:
        """Create the settings without loading them.

        Args:
            model: A pydantic model. For a ``BaseSettings``, the keys override its other sources.
            client: A blocking or asyncio client.
            prefix: The key prefix, such as ``"config/"``. ``"config"`` is equivalent.
            cache: A cache file to start from if the cluster is unavailable.
        """
        self._model = model
        self._prefix = to_directory_prefix(prefix)
        self.view: V = cast("V", client.view(self._prefix, cache=cache))
        self._last_valid_settings: M | None = None
        # Names the invalid settings in messages, as in "db/port (int_parsing)". None if all are valid.
        self._invalid_settings_text: str | None = None
        # The stored values at the last reload, valid or not. None before the first load.
        self._seen_values: dict[str, StoredSetting] | None = None
        # The view's change count at the last reload. A polling view can change without a new revision.
        self._seen_change_count: int | None = None
        # One lock per process id, because a lock inherited through a fork may never be released.
        self._locks_by_pid: dict[int, AbstractContextManager[object]] = {}

    async def __aenter__(self) -> Self:
        if not isinstance(self.view, AsyncView):
            raise TypeError('"async with" needs an AsyncClient. With a Client, settings load on first use')
        await self.view.start()
        try:
            _ = self.current
        except ValueError:
            await self.view.stop()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._async_view.stop()

    @property
    def _async_view(self) -> AsyncView:
        """The view that holds the keys. This starts a blocking view if necessary."""
        view: View | AsyncView = self.view
        return view._inner if isinstance(view, View) else view

    @property
    def current(self) -> M:
        """The last valid settings, from one state of the view. The first use in a process waits for the keys.

        All callers get the same object until the next change, so don't modify it.

        Raises:
            ValueError: The keys have been invalid ever since the first use.
            RaftkvError: The view couldn't start. The next use tries again.
            RuntimeError: With an ``AsyncClient``, ``async with settings`` wasn't entered.
        """
        if self._async_view._change_count != self._seen_change_count:
            self._reload_if_changed()
        if self._last_valid_settings is None:
            raise ValueError(
                f"the settings under {self._prefix!r} are invalid, and this process has seen no valid ones: "
                f"fix {self._invalid_settings_text}"
            )
        return self._last_valid_settings

    def _reload_if_changed(self) -> None:
        """Reload the settings from the view if their values have changed, and log an invalid change."""
        # Read the count before the keys, so that a change in between triggers another reload.
        change_count = self._async_view._change_count
        with self._locks_by_pid.setdefault(os.getpid(), create_native_lock()):
            items = self.view.copy()
            values = _extract_stored_settings(items, self._prefix)
            is_first_load = self._seen_values is None
            has_changed = values != self._seen_values
            if has_changed:
                self._load_settings(items)
            invalid_settings_text = self._invalid_settings_text
            self._seen_values = values
            self._seen_change_count = change_count
        if has_changed and invalid_settings_text:
            _logger.error(
                "The settings under %r are invalid, and aren't used: %s", self._prefix, invalid_settings_text
            )

        # Validate on every change, not only on access. Otherwise an idle process would miss a valid state
        # that is followed by an invalid one.
        if is_first_load:
            self.view.on_change(lambda _: self._reload_if_changed())

    def _load_settings(self, items: dict[str, Item]) -> None:
        """Make ``items`` the current settings if valid, or else record which are invalid, without values."""
        # The cast is safe, because the source only uses attributes that every ``BaseModel`` has.
        source = RaftkvSettingsSource(cast("type[BaseSettings]", self._model), items, self._prefix)
        try:
            self._last_valid_settings = self._create_model(source, items)
        except (AmbiguousKeysError, SettingsError) as error:
            self._invalid_settings_text = f"the keys ({error})"
        except ValidationError as error:
            self._invalid_settings_text = _format_redacted_errors(
                error, items, source.config.get("env_nested_delimiter") or "/"
            )
        except Exception as error:
            self._invalid_settings_text = f"the value for which a validator raises {type(error).__name__}"
        else:
            self._invalid_settings_text = None

    def _create_model(self, source: RaftkvSettingsSource, items: dict[str, Item]) -> M:
        """Create the model from the values' stored types, or if that fails, with the untyped fallback."""
        as_stored = _ModelInputBuilder(source, self._prefix, untyped_fallback=False).build(items)
        try:
            return self._model(**as_stored)
        except Exception:
            with_fallback = _ModelInputBuilder(source, self._prefix, untyped_fallback=True).build(items)
            if with_fallback == as_stored:
                raise
            return self._model(**with_fallback)


class RaftkvSettingsSource(PydanticBaseSettingsSource):
    """A settings source for the keys under a prefix. Return it from ``settings_customise_sources``.

    The key ``config/db/port`` sets the nested field ``db.port``. A list, a dict or a model can also be stored
    as JSON in one key. Keys match fields by alias, ignoring case unless the settings are ``case_sensitive``.
    The key that equals the prefix is ignored. So is a top-level name that matches no field, if the settings
    have ``extra="forbid"``. A nested model always receives its unknown names, and may reject them.

    Keys can also be named like the variables of a .env file, with the class's ``env_prefix`` and
    ``env_nested_delimiter``, as in ``config/SHOP_DB__PORT``. Such a key wins over ``config/db/port``. With an
    ``env_prefix``, an untyped top-level key without it must be spelled exactly like its field. A nested
    settings class also reads the keys with its own ``env_prefix``.

    A value from ``raftkv sync`` keeps the type that it had in the file. If its field only accepts it as text,
    the field gets the original text. Detecting this may run validators more than once.
    """

    def __init__(
        self, settings_cls: type[BaseSettings], keys: View | AsyncView | dict[str, Item], prefix: str
    ) -> None:
        """Create a source. It reads the keys whenever the settings are created.

        Args:
            settings_cls: The settings class.
            keys: A view, or a snapshot of a view from ``on_change`` or ``changes``.
            prefix: The key prefix, such as ``"config/"``. ``"config"`` is equivalent.
        """
        super().__init__(settings_cls)
        self._keys = keys
        self._prefix = to_directory_prefix(prefix)

    def get_field_value(self, field: FieldInfo, field_name: str) -> tuple[Any, str, bool]:
        """Return no value. This required override is unused.

        ``__call__`` reads all fields together, so that they come from one revision (unless the view polls).
        """
        return None, field_name, False

    def __call__(self) -> dict[str, Any]:
        """Return the values of the fields.

        Raises:
            ValueError: A key has both a value and keys below it, or two keys for one field differ only in
                case. Or a key that is named like a variable lacks the JSON that its field needs.
            RaftkvError: The view couldn't start.
        """
        return _ModelInputBuilder(self, self._prefix, untyped_fallback=True).build(dict(self._keys.items()))


@dataclass(frozen=True)
class _ModelInputBuilder:
    """Builds the keyword arguments for a model from the keys under a prefix.

    The keys are split at "/" into a tree of dicts, which ``_convert_tree_node`` traverses recursively, along
    with the model's annotations. For example, the prefix is ``config/``, and the key ``config/DB/port`` holds
    the typed number 8080:

    - The tree is ``{"DB": {"port": StoredSetting(...)}}``.
    - If the model has a field ``db.port``, the result is ``{"db": {"port": 8080}}``.
    - If that field is a ``str``, it would reject the number. With ``untyped_fallback``, such a value is
      decoded as if it were untyped, so the result is ``{"db": {"port": "8080"}}``.

    The methods share these parameters:

    - ``annotation`` is the type expected at the current position in the tree.
    - ``overrides`` holds the values that higher-priority settings sources have set at that position.
    - ``name`` is the setting's name, and ``field`` is the nearest enclosing model field.
    """

    source: PydanticBaseSettingsSource
    prefix: str
    untyped_fallback: bool
    # Within a list, names are matched exactly, as pydantic does.
    is_in_list: bool = False

    def build(self, items: Mapping[str, Item]) -> dict[str, Any]:
        settings = dict(sorted(_extract_stored_settings(items, self.prefix).items()))
        model, config = self.source.settings_cls, self.source.config
        variables = Variables(model, settings, self.prefix)
        tree = self._build_tree(settings, variables)
        values, matched_names = self._convert_model_fields(model, tree, self.source.current_state)
        variable_values, extras = variables.read()
        values = self._add_variables(values, variable_values, settings)
        if config.get("extra") == "forbid":
            return values

        # Also pass the names that match no field. The model may keep them as extras, or read them in a
        # validator.
        for name, node in tree.items():
            # Keys must not be able to set the options of ``BaseSettings``, such as ``_env_file``.
            is_reserved = name.startswith("_") and issubclass(model, BaseSettings)
            is_renamed = (
                config.get("env_prefix")
                and name in settings
                and may_be_from_env_file(name, settings[name])
                and extras.get(name) != settings[name].value.decode()
            )
            if not (name in matched_names or name in variables.keys or is_reserved or is_renamed):
                with suppress(AmbiguousKeysError):
                    extras[name] = self._convert_tree_node(
                        Any, node, overrides=None, name=name, field=FieldInfo()
                    )
        return extras | values

    def _build_tree(self, settings: Mapping[str, StoredSetting], variables: Variables) -> dict[str, Any]:
        foreign_keys = variables.find_foreign_keys()
        tree: dict[str, Any] = {}
        for name, setting in settings.items():
            # Only a top-level, untyped key can be from a .env file, to which these two options apply.
            is_variable = "/" not in name and setting.content_type is None
            if is_variable and not setting.value and self.source.config.get("env_ignore_empty"):
                continue
            if name in foreign_keys:
                if not variables.sets_a_field(name):
                    _warn_once_about_foreign_key(
                        self.source.settings_cls, self.prefix, name, foreign_keys[name]
                    )
            elif is_variable and os.fsdecode(setting.value) == self.source.config.get("env_parse_none_str"):
                tree[name] = _to_literal("null")
            else:
                _insert_into_tree(tree, name.split("/"), setting)
        return tree

    def _add_variables(
        self, values: dict[str, Any], variable_values: dict[str, Any], settings: Mapping[str, StoredSetting]
    ) -> dict[str, Any]:
        """Return ``values``, overridden by the nested classes' variables, and then by the outer ones."""
        model, overrides = self.source.settings_cls, self.source.current_state
        outer = self._convert_model_fields(model, variable_values, overrides)[0]
        nested_variables = NestedVariables(
            settings,
            self.prefix,
            self.source.settings_sources_data,
            lambda cls, data: self._convert_model_fields(cls, data, {})[0],
        )
        nested = nested_variables.read(model, reduce(merge_dicts, (values, outer, overrides)))
        return reduce(merge_dicts, (values, self._convert_model_fields(model, nested, overrides)[0], outer))

    def _convert_model_fields(
        self, model: type[BaseModel], children: Mapping[str, Any], overrides: Mapping[str, Any]
    ) -> tuple[dict[str, Any], set[str]]:
        """Return the model's field values by alias, and the names in ``children`` that matched a field."""
        match_case = (
            self.is_in_list
            or self.source.config.get("case_sensitive")
            or _has_names_differing_only_in_case(model)
        )
        values: dict[str, Any] = {}
        matched_names: set[str] = set()
        for name, field in model.model_fields.items():
            alias_paths = list(iter_alias_paths(model, name))
            matches = []
            for path in alias_paths:
                child_name = self._find_child_name(children, path[0], ignore_case=not match_case)
                if child_name is not None:
                    matched_names.add(child_name)
                    matches.append((path, children[child_name]))

            for path, child in matches:
                top_name, *nested_path = path
                if nested_path:
                    # For ``AliasPath("db", "port")``, pass all of "db". pydantic looks up "port" in it.
                    subtree = self._convert_tree_node(dict, child, overrides=None, name=name, field=field)
                    shared_subtree = values.setdefault(top_name, subtree)
                    # Other fields may read "db" too, so only "port" gets this field's type.
                    self._set_value_at_alias_path(nested_path, shared_subtree, child, name, field)
                else:
                    # The first match of a plain alias sets the field.
                    alias = _choose_alias_preserving_priority(alias_paths, overrides)
                    values[alias] = self._convert_tree_node(
                        field.annotation, child, overrides.get(alias), name, field
                    )
                    break
        return values, matched_names

    def _set_value_at_alias_path(
        self, path: list[Any], values: Any, node: Any, name: str, field: FieldInfo
    ) -> None:
        """Convert the value at ``path`` in ``node``, and store it at the same path in ``values``."""
        segment, *rest = path
        if isinstance(node, dict) and segment in node:
            if rest:
                self._set_value_at_alias_path(rest, values.get(segment, {}), node[segment], name, field)
            else:
                values[segment] = self._convert_tree_node(
                    field.annotation, node[segment], overrides=None, name=name, field=field
                )

    def _find_child_name(self, children: Collection[str], alias: str, *, ignore_case: bool) -> str | None:
        """Return the name that matches ``alias``, if any. Raises ``AmbiguousKeysError`` if several do."""
        if not ignore_case:
            return alias if alias in children else None
        spellings = [name for name in children if name.lower() == alias.lower()]
        if len(spellings) > 1:
            raise AmbiguousKeysError.for_spellings(spellings, self.prefix)
        return spellings[0] if spellings else None

    def _convert_tree_node(
        self, annotation: Any, node: Any, overrides: Any, name: str, field: FieldInfo
    ) -> Any:
        """Convert ``node`` to the input that pydantic expects for ``annotation``.

        ``node`` is a key's ``StoredSetting``, a dict of the keys below a name, or part of a decoded JSON
        value.
        """
        if isinstance(node, _ValueAndSubkeysConflict):
            raise AmbiguousKeysError(
                f"the setting {name!r} under {self.prefix!r} has both a value and keys below it"
            )
        if isinstance(node, StoredSetting):
            node = self._decode_setting(annotation, node, name, field)
        elif self.is_in_list and isinstance(node, list):
            return self._convert_preferring_stored_types(annotation, node, {}, field)
        if not isinstance(node, dict):
            return node
        nested_overrides = overrides if isinstance(overrides, dict) else {}
        return self._convert_preferring_stored_types(annotation, node, nested_overrides, field)

    def _convert_preferring_stored_types(
        self,
        annotation: Any,
        children: dict[str, Any] | list[Any],
        overrides: dict[str, Any],
        field: FieldInfo,
    ) -> Any:
        """Convert a dict or a list with its stored types, unless ``annotation`` needs the untyped fallback.

        It is validated as a whole, because a nested model's validators may accept a value that the
        field's type alone would reject.
        """
        allowed_types = list(iter_union_members(annotation))
        is_single_type = len(allowed_types) == 1
        expected_type = allowed_types[0] if is_single_type else Any
        builder_without_fallback = replace(self, untyped_fallback=False)
        as_stored = builder_without_fallback._convert_children(expected_type, children, overrides, field)
        if not self.untyped_fallback:
            return as_stored

        # Find the first type for which the fallback gives a different, usable result.
        for allowed_type in allowed_types:
            try:
                with_fallback = self._convert_children(allowed_type, children, overrides, field)
            except AmbiguousKeysError:
                continue
            if with_fallback == as_stored:
                continue
            # For a union, skip the types that reject the value. A single type needn't accept it yet, because
            # other settings sources may supply missing fields.
            if is_single_type or _annotation_accepts(allowed_type, with_fallback):
                needs_fallback = not _annotation_accepts(annotation, as_stored)
                return with_fallback if needs_fallback else as_stored
        return as_stored

    def _decode_setting(self, annotation: Any, setting: StoredSetting, name: str, field: FieldInfo) -> Any:
        """Decode one key's value, preferring its stored type and falling back to untyped decoding."""
        try:
            typed = setting.parse_value()
        except ValueError:
            # The value is untyped or malformed.
            return self._decode_untyped(annotation, setting.value, name, field)

        # Parse a ``Decimal`` from the original text, because going through a float would lose digits.
        if (
            isinstance(typed, float)
            and list(iter_union_members(annotation)) == [Decimal]
            and not _is_json_field(field)
        ):
            return Decimal(setting.value.decode())
        if isinstance(typed, list):
            typed = replace(self, untyped_fallback=False)._decode_list(annotation, setting, field)
        if not self.untyped_fallback or typed is None or _field_accepts(field, annotation, typed):
            return typed
        if isinstance(typed, list):
            with_fallback = self._decode_list(annotation, setting, field)
            if _field_accepts(field, annotation, with_fallback):
                return with_fallback
        # The field rejects the stored type, so try the untyped fallback.
        untyped = self._decode_untyped(annotation, setting.value, name, field)
        is_json = _is_json_field(field) or isinstance(untyped, list | dict)
        return untyped if is_json or _annotation_accepts(annotation, untyped) else typed

    def _decode_list(self, annotation: Any, setting: StoredSetting, field: FieldInfo) -> Any:
        """Decode a typed list. Each of its numbers is decoded like a key of its own, to keep its digits."""
        items = json.loads(setting.value, parse_float=_to_literal, parse_int=_to_literal)
        return replace(self, is_in_list=True)._convert_preferring_stored_types(annotation, items, {}, field)

    def _decode_untyped(self, annotation: Any, value: bytes, name: str, field: FieldInfo) -> Any:
        """Return the value as a boolean, bytes, text or parsed JSON, whichever suits the annotation."""
        boolean = parse_boolean(value)
        if boolean is not None and _needs_parsed_boolean(annotation, boolean) and not _is_json_field(field):
            return boolean
        origins = (get_origin(member) or member for member in iter_union_members(annotation))
        classes = [origin for origin in origins if isinstance(origin, type)]
        if bytes in classes and str not in classes:
            return value

        # Pass invalid UTF-8 or JSON on unparsed. pydantic reports it later, with the name of the field.
        try:
            text = value.decode()
        except UnicodeDecodeError:
            return value
        if any(map(_is_container_type, classes)) and not _is_json_field(field):
            with suppress(ValueError):
                parsed = self.source.decode_complex_value(name, field, text)
                if isinstance(parsed, list | dict):
                    return parsed
                # Use a JSON scalar, such as null, only if the field accepts it and rejects the text.
                if _annotation_accepts(annotation, parsed) and not _annotation_accepts(annotation, text):
                    return parsed
        return text

    def _convert_children(
        self,
        annotation: Any,
        children: dict[str, Any] | list[Any],
        overrides: dict[str, Any],
        field: FieldInfo,
    ) -> Any:
        """Convert each child to its type within ``annotation``: a model, dataclass or collection type."""
        origin = get_origin(annotation) or annotation
        cls = origin if isinstance(origin, type) else object
        if issubclass(cls, RootModel):
            root_type = cls.model_fields["root"].annotation
            return self._convert_tree_node(root_type, children, overrides, "root", field)
        if isinstance(children, list):
            return [
                self._convert_tree_node(item_type, item, overrides=None, name="item", field=field)
                for item, item_type in zip(
                    children, _iter_item_types(cls, get_args(annotation)), strict=False
                )
            ]

        def convert_child(name: str, child_type: Any) -> Any:
            return self._convert_tree_node(child_type, children[name], overrides.get(name), name, field)

        if issubclass(cls, BaseModel):
            field_values, matched_names = self._convert_model_fields(cls, children, overrides)
            extras = {name: convert_child(name, Any) for name in children if name not in matched_names}
            return extras | field_values
        if issubclass(cls, Mapping) and get_args(annotation):
            value_type = get_args(annotation)[-1]
            return {name: convert_child(name, value_type) for name in children}
        type_hints: dict[str, Any] = {}
        if is_dataclass(cls) or issubclass(cls, dict):  # a ``TypedDict`` is a subclass of ``dict``
            with suppress(NameError):
                type_hints = get_type_hints(cls)
        return {name: convert_child(name, type_hints.get(name, Any)) for name in children}


class _ValueAndSubkeysConflict:
    """Tree node for a name with both a value and keys below it.

    Converting it raises ``AmbiguousKeysError``, even if the name is unknown to a nested model. Only at or
    below a top-level name that matches no field is it harmless: that whole name is skipped.
    """


def _extract_stored_settings(items: Mapping[str, Item], prefix: str) -> dict[str, StoredSetting]:
    """Return the stored settings, keyed by their names without the prefix.

    Keys that end in "/" are skipped. So is the key that equals the prefix, which holds the change description
    from ``raftkv sync --message``.
    """
    return {
        key.removeprefix(prefix): StoredSetting(item.value, item.content_type)
        for key, item in items.items()
        if key.startswith(prefix) and key != prefix and not key.endswith("/")
    }


@lru_cache(maxsize=1024)
def _warn_once_about_foreign_key(model: type[BaseSettings], prefix: str, key: str, spelling: str) -> None:
    _logger.warning(
        "%s ignores the key %r, which lacks its env_prefix %r. If the key is meant for it, rename it to %r",
        model.__name__,
        prefix + key,
        model.model_config["env_prefix"],
        prefix + spelling,
    )


def _to_literal(text: str) -> StoredSetting:
    return StoredSetting(text.encode(), LITERAL_CONTENT_TYPE)


def _iter_item_types(cls: type, arguments: tuple[Any, ...]) -> Iterator[Any]:
    """Yield the type of each item of ``cls[arguments]``, without end."""
    if cls is tuple and ... not in arguments:
        return chain(arguments, repeat(Any))
    return repeat(arguments[0] if arguments and issubclass(cls, Iterable) else Any)


def _annotation_accepts(annotation: Any, value: Any) -> bool:
    # A validator may raise anything, and may modify its input.
    with suppress(Exception):
        TypeAdapter(annotation).validate_python(deepcopy(value))
        return True
    return False


def _field_accepts(field: FieldInfo, annotation: Any, value: Any) -> bool:
    """Return whether ``value`` is valid for ``annotation``, the type of ``field`` or of an item within it."""
    if _annotation_accepts(annotation, value) and not _is_json_field(field):
        return True
    # The field's validators, which ``rebuild_annotation`` includes, may accept more than its type does.
    is_whole_field = annotation is field.annotation
    return is_whole_field and _annotation_accepts(field.rebuild_annotation(), value)


def _is_json_field(field: FieldInfo) -> bool:
    """Return whether the field has pydantic's ``Json`` type, which parses the text itself."""
    return any(isinstance(marker, Json) for marker in field.metadata)  # type: ignore[misc]


def _format_redacted_errors(error: ValidationError, keys: Collection[str], delimiter: str) -> str:
    """List the invalid fields and their error types, such as ``db/port (int_parsing)``.

    The result must not leak setting values. pydantic's messages are omitted because they can quote values.
    Its error locations can quote names from inside a JSON value, so unrecognized parts are masked with ``*``.
    """
    key_segments = {name.lower() for key in keys for name in (*key.split("/"), *key.split(delimiter))}
    # What follows an ``env_prefix``.
    key_segments |= {name[i + 1 :] for name in key_segments for i, char in enumerate(name) if char == "_"}
    problems = []
    for details in error.errors():
        path = [str(part) for part in details["loc"]]
        # These parts come from the model, so they are safe to show: the top-level field, and a missing field.
        field_names = path[:1]
        if details["type"] == "missing":
            field_names += path[-1:]
        location = "/".join(
            part if part in field_names or part.lower() in key_segments else "*" for part in path
        )
        problems.append(f"{location or 'the combination of values'} ({details['type']})")
    return ", ".join(problems)


def _insert_into_tree(tree: dict[str, Any], path: list[str], value: StoredSetting) -> None:
    name, *rest = path
    if not rest:
        tree[name] = _ValueAndSubkeysConflict() if name in tree else value
        return
    subtree = tree.setdefault(name, {})
    if isinstance(subtree, dict):
        _insert_into_tree(subtree, rest, value)
    else:
        tree[name] = _ValueAndSubkeysConflict()


def _has_names_differing_only_in_case(model: type[BaseModel]) -> bool:
    accepted_names = {alias for name in model.model_fields for alias in list_input_names(model, name)}
    lowercase_names = set(map(str.lower, accepted_names))
    return len(lowercase_names) < len(accepted_names)


def _choose_alias_preserving_priority(alias_paths: list[list[Any]], overrides: Mapping[str, Any]) -> str:
    """Return the alias under which to pass a field's value, so that the sources keep their priority.

    pydantic-settings merges its sources by name, and pydantic then prefers a field's first alias. Therefore:

    - If a higher-priority source has set the field in ``overrides``, use the same alias, so that it wins.
    - Otherwise use the first alias, so that no lower-priority source can win.
    """
    aliases: list[str] = [path[0] for path in alias_paths if len(path) == 1]
    return next((alias for alias in aliases if alias in overrides), aliases[0])


def _needs_parsed_boolean(annotation: Any, boolean: bool) -> bool:
    """Return whether the annotation allows ``boolean``, but pydantic may not convert its text to it."""
    members = list(iter_union_members(annotation))
    has_boolean_member = any(
        member in (Any, object, bool)
        or (get_origin(member) is Literal and any(choice is boolean for choice in get_args(member)))
        for member in members
    )
    return has_boolean_member and members != [bool] and _annotation_accepts(annotation, boolean)


def _is_container_type(cls: type) -> bool:
    return is_dataclass(cls) or (issubclass(cls, BaseModel | Collection) and not issubclass(cls, str | bytes))
