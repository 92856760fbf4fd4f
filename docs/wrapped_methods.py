"""An extension of Griffe that lets the reference show the methods of the blocking client.

Griffe only reads the source, where ``get = blocking(AsyncClient.get)`` is an attribute without a docstring.
"""

import ast
import inspect
import pkgutil
from collections.abc import Callable
from typing import Any

import griffe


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


def _function(cls: griffe.Class, name: str, method: Callable[..., Any]) -> griffe.Function:
    """Describe a method that ``blocking`` has created, and has named after the wrapped method."""
    wrapped = cls.modules_collection[f"{method.__module__}.{method.__qualname__}"]
    returns = wrapped.returns
    if hasattr(method, "__signature__"):
        annotation = ast.parse(inspect.signature(method).return_annotation, mode="eval").body
        returns = griffe.get_annotation(annotation, parent=cls.package)
    line = cls.members[name].lineno
    return griffe.Function(name, lineno=line, endlineno=line, parameters=wrapped.parameters, returns=returns)
