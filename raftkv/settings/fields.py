"""The names, types and input of a pydantic model's fields."""

from collections.abc import Iterator, Mapping
from dataclasses import is_dataclass
from types import NoneType, UnionType
from typing import Annotated, Any, Union, get_args, get_origin

from pydantic import AliasChoices, AliasPath, BaseModel


def iter_alias_paths(model: type[BaseModel], name: str) -> Iterator[list[Any]]:
    """Yield the paths at which pydantic looks for a field, in lookup order."""
    config = model.model_config
    alias = model.model_fields[name].validation_alias
    has_alias = alias is not None and config.get("validate_by_alias", True)
    if has_alias:
        choices = alias.choices if isinstance(alias, AliasChoices) else [alias]
        for choice in choices:
            yield choice.path if isinstance(choice, AliasPath) else [choice]
    if not has_alias or config.get("validate_by_name") or config.get("populate_by_name"):
        yield [name]


def list_input_names(model: type[BaseModel], name: str) -> list[str]:
    """Return the names in a model's input that can hold a field's value."""
    return [path[0] for path in iter_alias_paths(model, name)]


def iter_union_members(annotation: Any) -> Iterator[Any]:
    """Yield the types that an annotation allows, other than None."""
    if get_origin(annotation) is Annotated:
        yield from iter_union_members(get_args(annotation)[0])
    elif get_origin(annotation) in (Union, UnionType):
        for member in get_args(annotation):
            yield from iter_union_members(member)
    elif hasattr(annotation, "__value__"):
        # A type alias created by a ``type`` statement.
        yield from iter_union_members(annotation.__value__)
    elif annotation is not NoneType:
        yield annotation


def has_named_parts(annotation: Any) -> bool:
    classes = (get_origin(member) or member for member in iter_union_members(annotation))
    return any(
        isinstance(cls, type) and (issubclass(cls, BaseModel | Mapping) or is_dataclass(cls))
        for cls in classes
    )


def merge_dicts(base: Any, update: Any) -> Any:
    """Return ``update``. Where both are dicts, at any depth, it also gets the other entries of ``base``."""
    if not (isinstance(base, dict) and isinstance(update, dict)):
        return update
    return base | {name: merge_dicts(base.get(name), value) for name, value in update.items()}
