"""Extensions of Griffe that let the reference show the blocking client's methods, and examples as code.

Griffe only reads the source, where ``get = blocking(AsyncClient.get)`` is an attribute without a docstring.
"""

import ast
import inspect
import pkgutil
import re
import textwrap
from collections.abc import Callable
from typing import Any

import griffe

_LITERAL_BLOCK = re.compile(r"::\n\n((?:    .*\n?|\n)+)")


class WrappedMethods(griffe.Extension):
    """Gives the methods in ``raftkv.client.sync`` the signatures and docstrings that they have at runtime."""

    def on_class(self, *, cls: griffe.Class, loader: griffe.GriffeLoader, **_: Any) -> None:
        if not cls.path.startswith("raftkv.client.sync."):
            return
        for name, method in vars(pkgutil.resolve_name(cls.path)).items():
            if name in cls.members and inspect.isfunction(method) and method.__doc__:
                if hasattr(method, "__wrapped__"):
                    cls.set_member(name, _function(cls, name, method))
                function = cls.members[name]
                function.docstring = function.docstring or griffe.Docstring(
                    method.__doc__,
                    parent=function,
                    parser=loader.docstring_parser,
                    parser_options=loader.docstring_options,
                )


class LiteralBlocks(griffe.Extension):
    """Turns the examples in docstrings, which follow ``::`` as in reStructuredText, into Markdown."""

    def on_object(self, *, obj: griffe.Object, **_: Any) -> None:
        if obj.docstring:
            obj.docstring.value = _LITERAL_BLOCK.sub(
                lambda block: f":\n\n```python\n{textwrap.dedent(block[1]).strip()}\n```\n\n",
                obj.docstring.value,
            )


class OptionDefaults(griffe.Extension):
    """Shows the default of each field of ``Config``, instead of the call of ``field`` that declares it."""

    def on_class(self, *, cls: griffe.Class, **_: Any) -> None:
        if cls.path != "raftkv.config.Config":
            return
        for parameter in cls.parameters:
            if parameter.name in cls.attributes:
                cls.attributes[parameter.name].value = parameter.default


def _function(cls: griffe.Class, name: str, method: Callable[..., Any]) -> griffe.Function:
    """Describe a method that ``blocking`` has created, and has named after the wrapped method."""
    wrapped = cls.modules_collection[f"{method.__module__}.{method.__qualname__}"]
    returns = wrapped.returns
    if inspect.unwrap(method).convert is not None:
        annotation = ast.parse(inspect.signature(method).return_annotation, mode="eval").body
        returns = griffe.get_annotation(annotation, parent=cls.package)
    line = cls.members[name].lineno
    return griffe.Function(name, lineno=line, endlineno=line, parameters=wrapped.parameters, returns=returns)
