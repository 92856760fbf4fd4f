"""The signatures of public names, as the Python reference shows them: like a stub file, but more compact."""

import dataclasses
import inspect
import re
import textwrap
from annotationlib import Format, get_annotations
from collections.abc import Callable, Iterator
from enum import Enum
from functools import cached_property
from typing import Any, get_overloads

_WIDTH = 100
_INDENT = "    "
_NO_BREAK = "\0"  # stands for the spaces within a parameter while a line is wrapped


def format_signatures(name: str, value: Any) -> Iterator[str]:
    """Yield the declarations of a function, a property or a class. Other values have none."""
    if isinstance(value, property | cached_property):
        getter = value.fget if isinstance(value, property) else value.func
        yield f"{name}: {get_annotations(getter, format=Format.STRING)['return']}"
    elif inspect.isroutine(value):
        # A blocking wrapper has the name of the method that it wraps, but not always its result.
        overloads = [] if hasattr(value, "__signature__") else get_overloads(value)
        for variant in overloads or [value]:
            yield _format_call(name, variant)
    elif inspect.isclass(value) and value.__name__ == name and (members := list(_format_members(value))):
        yield f"class {name}:\n" + textwrap.indent("\n".join(members), _INDENT)


def format_constructor(cls: Any) -> str:
    return _format_call(cls.__name__, cls.__init__).removesuffix(" -> None")


def _format_members(cls: Any) -> Iterator[str]:
    if issubclass(cls, Enum):
        yield ", ".join(cls.__members__)
        return
    bases = [base for base in reversed(cls.__mro__) if base.__module__.startswith("raftkv.")]
    # A constructor that describes no arguments is only for raftkv, or takes the fields.
    if "Args:" in (cls.__init__.__doc__ or ""):
        yield format_constructor(cls)
    fields = {
        name: text for base in bases for name, text in get_annotations(base, format=Format.STRING).items()
    }
    defaults = (
        {field.name: field.default for field in dataclasses.fields(cls)}
        if dataclasses.is_dataclass(cls)
        else {}
    )
    for name, annotation in fields.items():
        if not name.startswith("_"):
            default = defaults.get(name, dataclasses.MISSING)
            yield f"{name}: {annotation}" + (
                "" if default is dataclasses.MISSING else f" = {_format_default(default)}"
            )
    for name in dict.fromkeys(name for base in bases for name in vars(base)):
        if not name.startswith("_") and name not in fields:
            yield from format_signatures(name, getattr(cls, name))


def _format_call(name: str, function: Callable[..., Any]) -> str:
    signature = inspect.signature(function, annotation_format=Format.STRING)
    parts: list[str] = []
    for parameter in signature.parameters.values():
        if parameter.name == "self":
            continue
        if parameter.kind is parameter.KEYWORD_ONLY and not any(part.startswith("*") for part in parts):
            parts.append("*")
        part = str(parameter.replace(annotation=parameter.empty, default=parameter.empty))
        part += f": {parameter.annotation}".replace("'", '"')
        parts.append(
            part if parameter.default is parameter.empty else f"{part} = {_format_default(parameter.default)}"
        )
    parameters = ", ".join(part.replace(" ", _NO_BREAK) for part in parts)
    prefix = "async " if inspect.iscoroutinefunction(function) else ""
    text = f"{prefix}{name}({parameters}) " + f"-> {signature.return_annotation}".replace(" ", _NO_BREAK)
    lines = textwrap.fill(
        text, _WIDTH - len(_INDENT), subsequent_indent=_INDENT, break_long_words=False, break_on_hyphens=False
    )
    return lines.replace(_NO_BREAK, " ")


def _format_default(value: object) -> str:
    """Return ``...`` for a value that has no literal, because its text may differ between runs."""
    if isinstance(value, Enum):
        return f"{type(value).__name__}.{value.name}"
    return re.sub(r"<.*>|^Ellipsis$", "...", repr(value)).replace("'", '"')
