"""Tests for the project's custom lint rules, such as a pure core, no real sleeps and no dead links.

Each rule is a function from a parsed file to violations (``path:line: message``). Each also runs on a
violating sample, to prove that it can fail. The rules for imports between packages are in pyproject.toml, for
import-linter.
"""

import ast
import re
import tomllib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import pytest

from tools.harness.pages import find_anchors

ROOT = Path(__file__).resolve().parents[2]
PATH_BASE_DIRECTORIES = ("", "raftkv", "tests/unit/golden")  # base directories of file paths in docs

# The core imports only data structures and pure computation. Everything else is passed in as an argument.
# fmt: off
PURE_STANDARD_LIBRARY = frozenset({
    "__future__", "abc", "array", "bisect", "collections", "contextlib", "dataclasses", "enum", "functools",
    "heapq", "itertools", "math", "operator", "struct", "types", "typing",
})
PURE_LIBRARIES = {
    "consensus": frozenset({"msgspec"}),
    "protocol": frozenset({"base64", "hashlib", "msgspec", "re", "urllib.parse", "zlib"}),
    "state_machine": frozenset({"msgpack", "msgspec", "zlib"}),
}
# fmt: on
# Builtins that have side effects, or whose results differ between processes.
IMPURE_BUILTINS = frozenset({"breakpoint", "eval", "exec", "hash", "id", "input", "open", "print"})

# System tests wait for conditions, not for time. Only these files may sleep, for the reasons given.
SLEEP_ALLOWLIST = {
    "tools/harness/waiting.py": "conditions are polled, with a deadline",
    "tests/support/virtual_time.py": "the time is virtual",
    "tests/support/client/serial_order.py": "only unit tests use it, so the time is virtual",
    "tests/support/cluster/buggy.py": "a planted fault makes a node's disk hang until the test ends it",
    "tools/harness/load.py": "writes are sent at a given rate",
    "tests/system/programs/test_sandbox.py": "the sandbox must reject the call",
}

# Bytes are shown with ``backslashreplace``. Only these files may lose invalid bytes, for the reasons given.
LOSSY_DECODING_ALLOWLIST = {
    "raftkv/api/http/parameters.py": "the text is parsed, and invalid bytes must not become valid ASCII",
    "raftkv/features/etcd/formats/json_format.py": "etcd's JSON parser does the same",
    "raftkv/features/etcd/importing/importer.py": "the names are copied, not shown",
    "raftkv/features/queues/rest/admin.py": "the id is sent back, not shown",
    "raftkv/transport/hello.py": "it drops a character that was cut in two",
}


@dataclass(frozen=True)
class Source:
    """A file: its path from the repository's root, its text and its syntax tree."""

    path: str
    text: str

    @cached_property
    def tree(self) -> ast.Module:
        return ast.parse(self.text, self.path)

    @cached_property
    def nodes(self) -> list[ast.AST]:
        """All syntax nodes, parents before their children."""
        return list(ast.walk(self.tree))

    @property
    def module(self) -> str:
        """The dotted module name, or the package name for an ``__init__``."""
        return self.path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")

    @property
    def room(self) -> str:
        """The top-level subpackage or module of ``raftkv``; empty for the package itself."""
        return [*self.module.split("."), ""][1]

    def at(self, line: int, message: str) -> str:
        return f"{self.path}:{line}: {message}"


def sources(*places: str) -> Iterator[Source]:
    """Yield the Python files under each directory (Markdown pages for ``docs``), or single files."""
    for place in map(ROOT.joinpath, places):
        paths = place.rglob("*.md" if place.name == "docs" else "*.py") if place.is_dir() else [place]
        for path in sorted(paths):
            yield Source(path.relative_to(ROOT).as_posix(), path.read_text(encoding="utf-8"))


def imports(source: Source) -> Iterator[tuple[int, str]]:
    """Yield (line, dotted name) for every import, including those in functions and under TYPE_CHECKING."""
    for node in source.nodes:
        if isinstance(node, ast.Import):
            yield from ((node.lineno, name.name) for name in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = node.module or ""
            if node.level:
                package = source.module.split(".")
                is_package = source.path.endswith("__init__.py")
                package = package[: len(package) - node.level + is_package]
                base = ".".join([*package, base] if base else package)
            # The imported name may be a module, as in `from raftkv import errors`.
            yield from ((node.lineno, f"{base}.{name.name}") for name in node.names)


def impurities(source: Source) -> Iterator[str]:
    """Report imports and builtin calls that are forbidden in the pure packages."""
    package = source.room
    if package not in PURE_LIBRARIES:
        return
    allowed = PURE_STANDARD_LIBRARY | PURE_LIBRARIES[package] | {"raftkv"}
    for line, name in imports(source):
        if not any(name == module or name.startswith(f"{module}.") for module in allowed):
            yield source.at(line, f"{package} is pure and must not import {name}")
    for line, name in calls(source):
        if name in IMPURE_BUILTINS:
            yield source.at(line, f"{package} is pure and must not call {name}()")


def calls(source: Source) -> Iterator[tuple[int, str]]:
    """Yield (line, name) for every call of an unqualified name."""
    for node in source.nodes:
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
            yield node.lineno, node.func.id


def prints(source: Source) -> Iterator[str]:
    """Report ``print`` calls outside the CLI. All other code must log."""
    if source.room != "cli" and "print(" in source.text:
        yield from (source.at(line, "print outside cli") for line, name in calls(source) if name == "print")


def lossy_decodings(source: Source) -> Iterator[str]:
    """Report ``decode`` calls that replace or drop invalid bytes, so that different bytes look the same."""
    if source.path in LOSSY_DECODING_ALLOWLIST or not re.search("(replace|ignore)['\"]", source.text):
        return
    for node in source.nodes:
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "decode":
            arguments = [*node.args, *(keyword.value for keyword in node.keywords)]
            if {"'replace'", "'ignore'"} & set(map(ast.unparse, arguments)):
                yield source.at(node.lineno, 'show bytes with errors="backslashreplace"')


def files_without_tests(source: Source) -> Iterator[str]:
    """Report test files without tests, which would otherwise pass silently."""
    is_test_file = source.path.rpartition("/")[2].startswith("test_")
    if is_test_file and not re.search(r"\b(test_|Test[A-Z])", source.text):
        yield source.at(1, "a test file without tests")


def dead_links(source: Source) -> Iterator[str]:
    """Report links to missing pages or headings, and paths of missing files."""
    page = ROOT / source.path
    for match in re.finditer(r"\]\(([^)\s]+)\)|`((?:[\w.-]+/)+[\w-]+\.(?:py|md|txt))`", source.text):
        link, file = match.groups()
        if file:
            exists = any((ROOT / place / file).exists() for place in PATH_BASE_DIRECTORIES)
        else:
            path, _, anchor = link.partition("#")
            target = page.parent / path if path else page
            exists = "://" in link or (
                target.exists() and (not anchor or anchor in find_anchors(target.read_text(encoding="utf-8")))
            )
        if not exists:
            yield source.at(source.text.count("\n", 0, match.start()) + 1, f"there is no {link or file}")


def sleeps(source: Source) -> Iterator[str]:
    """Report real-time ``sleep`` calls, except ``sleep(0)``, which only yields to other tasks."""
    if source.path.startswith("tests/unit/") or source.path in SLEEP_ALLOWLIST or "sleep" not in source.text:
        return
    for node in source.nodes:
        if isinstance(node, ast.Call):
            name = getattr(node.func, "attr", None) or getattr(node.func, "id", None)
            if name == "sleep" and [ast.unparse(argument) for argument in node.args] != ["0"]:
                yield source.at(node.lineno, "a test that sleeps: wait for a condition, or use virtual time")


def imported_tests(source: Source) -> Iterator[str]:
    """Report imports from test files. Shared helpers belong in ``tests/support``."""
    for match in re.finditer(r"^ *(from|import) tests\..*\btest_", source.text, re.MULTILINE):
        yield source.at(source.text.count("\n", 0, match.start()) + 1, "an import from a test file")


Rule = Callable[[Source], Iterator[str]]
RULES: list[tuple[Rule, tuple[str, ...]]] = [
    (impurities, ("raftkv",)),
    (prints, ("raftkv",)),
    (lossy_decodings, ("raftkv",)),
    (files_without_tests, ("tests",)),
    (
        dead_links,
        (
            "docs",
            "README.md",
            "CHANGELOG.md",
            "CONTRIBUTING.md",
            "SECURITY.md",
            "tests/README.md",
            "tests/unit/golden/README.md",
        ),
    ),
    (sleeps, ("tests", "tools/harness")),
    (imported_tests, ("tests",)),
]


@pytest.mark.parametrize(("rule", "places"), RULES, ids=[rule.__name__ for rule, _ in RULES])
def test_repository_has_no_lint_rule_violations(rule: Rule, places: tuple[str, ...]) -> None:
    violations = [violation for source in sources(*places) for violation in rule(source)]
    assert not violations, "\n" + "\n".join(violations)


# Samples that must be reported: (rule, path, text).
VIOLATING_SAMPLES: list[tuple[Rule, str, str]] = [
    (impurities, "raftkv/consensus/node.py", "import asyncio"),
    (impurities, "raftkv/consensus/node.py", "from random import Random"),
    (impurities, "raftkv/consensus/node.py", "import msgpack"),
    (impurities, "raftkv/consensus/node.py", "order = sorted(nodes, key=lambda n: hash(n))"),
    (impurities, "raftkv/state_machine/store/store.py", "import os.path"),
    (impurities, "raftkv/state_machine/store/store.py", "from time import monotonic"),
    (prints, "raftkv/server/runtime.py", "print('hello')"),
    (lossy_decodings, "raftkv/launcher.py", "data.decode(errors='replace')"),
    (lossy_decodings, "raftkv/launcher.py", "data.decode('utf-8', 'ignore')"),
    (files_without_tests, "tests/unit/sim/test_mutants.py", ""),
    (dead_links, "docs/x.md", "[here](nowhere.md)"),
    (dead_links, "docs/x.md", "[here](internals/put.md#nowhere)"),
    (dead_links, "docs/x.md", "`state_machine/nowhere.py`"),
    (sleeps, "tests/test_x.py", "import time as t\nt.sleep(0.1)"),
    (sleeps, "tests/test_x.py", "async def f():\n    await asyncio.sleep(0.0)"),
    (sleeps, "tests/test_x.py", "from asyncio import sleep\nsleep(n)"),
    (imported_tests, "tests/unit/test_x.py", "from tests.unit.state_machine.test_txn import machine"),
]

# Samples that must not be reported.
COMPLIANT_SAMPLES: list[tuple[Rule, str, str]] = [
    (
        impurities,
        "raftkv/state_machine/store/store.py",
        "import msgpack\nfrom collections.abc import Mapping",
    ),
    (impurities, "raftkv/storage/wal.py", "import os, time"),
    (prints, "raftkv/cli/admin/status.py", "print('hello')"),
    (lossy_decodings, "raftkv/launcher.py", "data.decode(errors='backslashreplace')"),
    (dead_links, "docs/x.md", "[log](internals/put.md), [page](https://x.org/#a), `storage/wal.py`"),
    (sleeps, "tests/test_x.py", "async def f():\n    await asyncio.sleep(0)"),
]


@pytest.mark.parametrize(("rule", "path", "text"), VIOLATING_SAMPLES)
def test_lint_rule_reports_violating_sample_exactly_once(rule: Rule, path: str, text: str) -> None:
    assert len(list(rule(Source(path, text)))) == 1


@pytest.mark.parametrize(("rule", "path", "text"), COMPLIANT_SAMPLES)
def test_lint_rule_accepts_compliant_sample(rule: Rule, path: str, text: str) -> None:
    assert list(rule(Source(path, text))) == []


def test_import_contracts_ignore_no_import() -> None:
    # An ignored import also hides every import that leads through it, such as ``from raftkv import Node``.
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]["importlinter"][
        "contracts"
    ]
    assert [contract["name"] for contract in contracts if "ignored_imports" in contract] == []


def test_every_file_in_sleep_allowlist_still_calls_sleep() -> None:
    assert [source.path for source in sources(*SLEEP_ALLOWLIST) if "sleep(" in source.text] == list(
        SLEEP_ALLOWLIST
    )
