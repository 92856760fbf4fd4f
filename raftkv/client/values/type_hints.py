"""What the annotations of models say: their fields, and the types that these are made of."""

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import fields, is_dataclass
from functools import lru_cache
from itertools import repeat
from types import get_original_bases
from typing import (
    Annotated,
    Any,
    Literal,
    NamedTuple,
    NewType,
    TypeAliasType,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)

from raftkv.client.values.models import CACHED_TYPES, FieldPath, is_pydantic

_MISSING = object()


class TypedValue(NamedTuple):
    """A value, or a part of one, with a type that describes it.

    Attributes:
        bindings: The arguments of the enclosing generic types.
        path: The names of the fields that lead to it.
        owner: The class that it is a field of, if ``kind`` is that field's declared type.
    """

    value: Any
    kind: Any
    bindings: Mapping[Any, Any] = frozendict()
    path: FieldPath = ()
    owner: Any = None


def has_fields(kind: object) -> bool:
    """Return whether ``kind`` is a model's class, or one of attrs, which msgspec supports within a model."""
    return isinstance(kind, type) and (
        is_pydantic(kind)
        or is_dataclass(kind)
        or hasattr(kind, "__struct_fields__")
        or hasattr(kind, "__attrs_attrs__")
    )


@lru_cache(maxsize=CACHED_TYPES)
def list_fields(kind: Any) -> dict[str, Any]:
    """Return the declared type of each field that holds data, also for a ``TypedDict`` or ``NamedTuple``."""
    names: Collection[str]
    if is_pydantic(kind) and hasattr(kind, "__pydantic_fields__"):
        return {name: info.annotation for name, info in kind.__pydantic_fields__.items()}
    if is_dataclass(kind):
        names = [field.name for field in fields(kind) if field.init or not field.name.startswith("_")]
    elif is_typeddict(kind):
        names = kind.__required_keys__ | kind.__optional_keys__
    elif hasattr(kind, "__attrs_attrs__"):
        names = [field.name for field in kind.__attrs_attrs__]
    else:
        names = getattr(kind, "_fields" if issubclass(kind, tuple) else "__struct_fields__", ())
    try:
        hints = get_type_hints(kind, include_extras=True) if names else {}
    except NameError:  # pydantic may still find the name, in the scope of a model that contains this class.
        hints = {}
    return {name: hints.get(name, Any) for name in names}


def list_parts(kind: Any, enters: Callable[[type], bool]) -> list[Any]:
    """Return a type and all that it is made of, with the fields of each class that ``enters`` accepts."""
    parts: dict[int, Any] = {}
    pending = [kind]
    while pending:
        part = pending.pop()
        origin = get_origin(part)
        if id(part) in parts or origin is Literal:
            continue
        parts[id(part)] = part
        pending += get_args(part)
        if isinstance(origin, TypeAliasType) or (isinstance(origin, type) and list_fields(origin)):
            pending.append(origin)
        elif (target := _get_target(part)) is not None:
            pending.append(target)
        elif isinstance(part, type) and enters(part) and list_fields(part):
            pending += (*list_fields(part).values(), *_bind_parameters(part).values())
    return list(parts.values())


def list_direct_parts(kind: Any) -> list[Any]:
    """Return a type and all that it is made of, up to the models in it."""
    return list_parts(kind, enters=lambda part: not has_fields(part))


def allows_anything(kind: Any) -> bool:
    """Return whether a field has a part without a type, such as ``Any``, a type variable or a bare list."""
    for part in list_direct_parts(kind):
        if part is Any or part is object or isinstance(part, TypeVar):
            return True
        bare: Any = get_origin(part) or part
        is_collection = isinstance(bare, type) and issubclass(bare, Collection) and not list_fields(bare)
        if is_collection and not get_args(part) and not issubclass(bare, (str, bytes, bytearray)):
            return True
    return False


def get_class(kind: Any) -> Any:
    """Return the class behind a type, such as ``list`` for an alias of ``Annotated[list[int], ...]``."""
    origin = get_origin(kind) or kind
    target = get_args(kind)[0] if origin is Annotated else _get_target(origin)
    return origin if target is None else get_class(target)


def pair_with_types(whole: TypedValue) -> Iterator[TypedValue]:
    """Yield a value and its parts, each with every type that describes it. A union's first member counts."""
    yield whole
    children = list_children(whole)
    for child in children[:1] if get_origin(whole.kind) is Union else children:
        yield from pair_with_types(child)


def list_children(whole: TypedValue) -> list[TypedValue]:
    """Return a value's direct parts, or the value with a narrower type. pydantic's models have no parts.

    For a union, these are alternatives: one for each member that the value may belong to.
    """
    value, kind, bindings, path = whole.value, whole.kind, whole.bindings, whole.path
    origin: Any = get_origin(kind) or kind
    arguments = get_args(kind)
    if isinstance(kind, TypeVar) and kind in bindings:
        outer_bindings = {variable: bound for variable, bound in bindings.items() if variable is not kind}
        return [TypedValue(value, bindings[kind], outer_bindings, path)]
    bindings = {**bindings, **_bind_parameters(kind)}
    parts: Any = ()
    if (target := _get_target(origin)) is not None:
        parts = [(value, target)]
    elif origin is Union:
        members = [
            TypedValue(value, member, bindings, path)
            for member in arguments
            if _may_be(value, member, bindings)
        ]
        return members if len(members) < 2 else list(filter(_fits_closely, members)) or members[:1]
    elif origin is Annotated or not isinstance(origin, type):  # Also ``Final`` and ``NotRequired``.
        parts = [(value, inner) for inner in arguments[:1] if origin is not Literal]
    elif is_pydantic(origin) or not _may_be(value, kind, bindings):
        return []
    elif declared := list_fields(origin):
        get: Any = dict.get if is_typeddict(origin) else getattr
        return [
            TypedValue(part, hint, bindings, (*path, name), origin)
            for name, hint in declared.items()
            if (part := get(value, name, _MISSING)) is not _MISSING
        ]
    elif isinstance(value, Mapping) and arguments:
        parts = [*zip(value, repeat(arguments[0])), *zip(value.values(), repeat(arguments[-1]))]
    elif isinstance(value, Collection) and arguments:
        is_fixed = origin is tuple and arguments[-1] is not ...
        parts = zip(value, arguments if is_fixed else repeat(arguments[0]), strict=False)
    return [TypedValue(part, hint, bindings, path) for part, hint in parts]


def _fits_closely(whole: TypedValue) -> bool:
    """Return whether a type describes all of a value, which a base class doesn't."""
    value, origin = whole.value, get_origin(whole.kind) or whole.kind
    if not _may_be(value, whole.kind, whole.bindings):
        return False
    if is_typeddict(origin) and not value.keys() <= list_fields(origin).keys():
        return False
    if has_fields(origin) and type(value) is not origin:
        return False
    # Looking into further unions would take exponential time.
    return origin is Union or all(map(_fits_closely, list_children(whole)))


def _get_target(kind: Any) -> Any:
    """Return the type that an alias, a ``NewType`` or a type variable stands for, or None."""
    if isinstance(kind, TypeAliasType):
        return kind.__value__
    if isinstance(kind, NewType):
        return kind.__supertype__
    return kind.__bound__ if isinstance(kind, TypeVar) else None


def _bind_parameters(kind: Any) -> dict[Any, Any]:
    """Return the argument for each type variable of a generic type and of its base classes."""
    origin = get_origin(kind) or kind
    variables = () if origin is Union else getattr(origin, "__parameters__", ())
    pairs = zip(variables, get_args(kind), strict=False)
    bindings = {variable: argument for variable, argument in pairs if argument is not variable}
    for base in get_original_bases(origin) if has_fields(origin) else ():
        bindings |= _bind_parameters(base)
    return bindings


def _may_be(value: object, kind: Any, bindings: Mapping[Any, Any]) -> bool:
    origin = get_origin(kind) or kind
    if isinstance(kind, TypeVar):
        return _may_be(value, bindings.get(kind, Any), {})
    if (target := _get_target(origin)) is not None:
        return _may_be(value, target, bindings)
    if origin is Literal:
        return value in get_args(kind)
    if origin is Union:
        return any(_may_be(value, member, bindings) for member in get_args(kind))
    if origin is Annotated:
        return _may_be(value, get_args(kind)[0], bindings)
    if is_typeddict(origin):
        return isinstance(value, dict) and origin.__required_keys__ <= value.keys()
    return origin is Any or not isinstance(origin, type) or isinstance(value, origin)
