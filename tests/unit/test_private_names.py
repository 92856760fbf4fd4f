"""Tests that raftkv uses no private name of another package, except in the simulator's ``internals.py``.

A private attribute must be defined by raftkv, and by no external base class of the class that uses it.
"""

import ast
import inspect
import pkgutil
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

import pytest

import raftkv

PACKAGE = Path(raftkv.__file__).parent
EXEMPT = PACKAGE / "sim/world/internals.py"

# Python documents these names.
DOCUMENTED = {
    "_asdict",
    "_current_frames",
    "_exit",
    "_field_defaults",
    "_fields",
    "_getframe",
    "_make",
    "_replace",
    "_thread",
}
# APScheduler's ``BaseJobStore`` requires a store to set these on its jobs, from its own attributes. And no
# public API reports whether a scheduler has a job's executor, without which it deletes the job, or whether
# a job's grace time is the default.
ALLOWED_NAMES_BY_FILE = {
    PACKAGE / "contrib/apscheduler.py": {
        "_alias",
        "_jobstore_alias",
        "_scheduler",
        "_lookup_executor",
        "_job_defaults",
    },
    # No public name tells whether Django runs tests. test_django_isolation.py fails if this one changes.
    PACKAGE / "contrib/django/conf.py": {"_TestState"},
}


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.endswith("__") and name not in DOCUMENTED


@cache
def list_nodes(tree: ast.AST) -> list[ast.AST]:
    """Return all nodes of ``tree``. The result is cached, because walking trees dominates the run time."""
    return list(ast.walk(tree))


def find_defined_names(tree: ast.AST) -> set[str]:
    """Return the names of the functions, classes, variables and ``self`` attributes defined in ``tree``."""
    names = set()
    for node in list_nodes(tree):
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                names.add(name)
            case ast.Name(name, ast.Store()) | ast.Attribute(ast.Name("self"), name, ast.Store()):
                names.add(name)
            case ast.keyword(str(name)):
                names.add(name)
    return names


@cache
def find_class_member_names(base: type) -> set[str]:
    with suppress(OSError, TypeError, SyntaxError):  # no source is available
        return {*vars(base), *find_defined_names(ast.parse(inspect.getsource(base)))}
    return set(vars(base))


def find_inherited_names(node: ast.ClassDef, imported: dict[str, str]) -> set[str]:
    """Return the names that a class inherits from base classes in other packages."""
    names = set()
    for base in node.bases:
        first, dot, rest = ast.unparse(base).partition("[")[0].partition(".")
        if first in imported:
            base_class = pkgutil.resolve_name(imported[first] + dot + rest)
            for ancestor in getattr(base_class, "__mro__", ()):
                names |= find_class_member_names(ancestor)
    return names


def find_external_private_names(tree: ast.Module, own: set[str]) -> Iterator[str]:
    imported = {}
    for node in list_nodes(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            for alias in node.names:
                path = f"{node.module}.{alias.name}" if isinstance(node, ast.ImportFrom) else alias.name
                if not path.startswith("raftkv"):
                    imported[alias.asname or alias.name] = path
                    yield from filter(is_private, path.split("."))
    for node in list_nodes(tree):
        match node:
            case ast.Attribute(owner, name) | ast.Call(
                ast.Name("getattr" | "setattr" | "hasattr" | "delattr"), [owner, ast.Constant(str(name)), *_]
            ):
                if is_private(name) and (name not in own or ast.unparse(owner).partition(".")[0] in imported):
                    yield name
            case ast.ClassDef() if inherited_private := set(
                filter(is_private, find_inherited_names(node, imported))
            ):
                used = {child.attr for child in list_nodes(node) if isinstance(child, ast.Attribute)}
                yield from (used | find_defined_names(node)) & inherited_private


@pytest.mark.slow
def test_raftkv_uses_no_private_names_of_other_packages_outside_allowlist() -> None:
    trees = {path: ast.parse(path.read_bytes()) for path in PACKAGE.rglob("*.py") if path != EXEMPT}
    raftkv_names = set().union(*map(find_defined_names, trees.values()))
    violations = {
        f"{path}: {name}"
        for path, tree in trees.items()
        for name in find_external_private_names(tree, raftkv_names)
        if name not in ALLOWED_NAMES_BY_FILE.get(path, ())
    }
    list_nodes.cache_clear()
    assert violations == set()


@pytest.mark.parametrize(
    "source",
    [
        "from asyncio.events import _get_running_loop",
        "import aiohttp._websocket.reader",
        "import asyncio\nasyncio.tasks._loop",
        "transport._sslobj",
        "getattr(transport, '_sslobj', None)",
        "import asyncio\nclass Mine(asyncio.Handle):\n def stop(self): self._loop = None",
        "from asyncio import Queue\nclass Mine(Queue[int]):\n def _put(self, item): pass",
    ],
)
def test_checker_detects_external_private_name_in_sample_code(source: str) -> None:
    assert list(find_external_private_names(ast.parse(source), own={"_loop", "_put"}))
