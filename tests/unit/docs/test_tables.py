"""The tables that follow from the code or from other pages are current. ``pytest --rewrite`` updates them.

They are committed, so that the pages are complete on a code host, too.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import re
from collections.abc import Callable, Iterator
from functools import partial
from importlib.util import resolve_name
from pathlib import Path

import click
import pytest

import raftkv
from raftkv.cli.node.serve import SUBJECTS, serve
from raftkv.cli.settings import option_word
from tests.support.pages import DOCS, ROOT


def decisions() -> Iterator[str]:
    """The decision records, from the title and the date at the top of each."""
    yield "| Number | Decision | Date |\n|--:|---|---|"
    for path in sorted(DOCS.glob("decisions/[0-9]*.md"), key=lambda path: int(path.name.partition("-")[0])):
        header = re.match(r"# (\d+)\. (.+)\n\nDate: (\S+)", path.read_text(encoding="utf-8"))
        assert header, f"{path} must begin with '# NUMBER. Title', an empty line, and 'Date: DATE'"
        yield f"| {header[1]} | [{header[2]}]({path.name}) | {header[3]} |"


def error_codes() -> Iterator[str]:
    """The errors that nodes return."""
    yield "| Status | Code | Meaning | Python exception |\n|---|---|---|---|"
    errors = [each for each in raftkv.RaftkvError.__subclasses__() if each.__module__ == "raftkv.errors"]
    for error in sorted(errors, key=lambda error: (error.status, error.code)):
        yield f"| {error.status} | `{error.code}` | {error.title} | `{error.__name__}` |"


def serve_options() -> Iterator[str]:
    """The options of ``raftkv serve`` by subject, and their older names."""
    options = {each.name: each for each in serve.params if isinstance(each, click.Option)}
    for subject, field_names in SUBJECTS.items():
        yield f"## {subject}\n\n| Option and variable | Default | Meaning |\n|---|---|---|"
        for option in (options[name] for name in field_names.split()):
            spelling = ", ".join([*option.opts, *option.secondary_opts])
            if not option.is_flag:
                spelling += f" {option.metavar or ('NAME' if option.type.name == 'choice' else 'N')}"
            meaning = re.sub(r"--[a-z-]+|\S*[*?=/]\S*(?<![.,])", r"`\g<0>`", option.help or "")
            yield f"| `{spelling}`<br>`{variable(option)}` | {default(option)} | {meaning} |"
        yield ""
    yield "## Older names\n"
    yield "These options and their variables also work. A number without a unit means milliseconds in them.\n"
    yield "| Option | Variable | Same as |\n|---|---|---|"
    for name, option in options.items():
        if option.hidden:
            current = options[str(name).removeprefix("old_")]
            yield f"| `{option.opts[0]}` | `{variable(option)}` | `{current.opts[0]}` |"


def variable(option: click.Option) -> str:
    return f"RAFTKV_{option_word(option).upper()}"


def default(option: click.Option) -> str:
    if option.required:
        return "required"
    if option.is_flag:
        return "on" if option.default is True else "off"
    if isinstance(option.show_default, str):
        return re.sub(r"--[a-z-]+", r"`\g<0>`", option.show_default)
    return (
        f"`{option.default}`"
        if isinstance(option.default, str | int | float) and option.default != ""
        else ""
    )


def summary(value: object) -> str:
    """The first sentence of a docstring, in Markdown."""
    paragraph = " ".join((inspect.getdoc(value) or "").partition("\n\n")[0].split())
    sentence = re.split(r"(?<=\.) (?=[A-Z`])", paragraph)[0]
    return sentence.replace("``", "`").replace("|", r"\|")


def exports(package: str) -> dict[str, str]:
    """The public names of ``package``, each with the module from which the package imports it."""
    module = importlib.import_module(package)
    stub = Path(inspect.getfile(module)).with_suffix(".pyi")
    tree = ast.parse(stub.read_bytes() if stub.exists() else inspect.getsource(module))
    origins = {
        alias.name: resolve_name("." * node.level + node.module, package)
        for node in tree.body
        if isinstance(node, ast.ImportFrom) and node.module
        for alias in node.names
    }
    public = [name for name in module.__all__ if name[0].isalpha() and name != "errors"]
    return {name: origins.get(name, package) for name in sorted(public, key=str.casefold)}


def page_of(name: str, module: str) -> str:
    """The page of the reference for a name that ``raftkv`` exports."""
    if name in ("Client", "AsyncClient"):
        return "clients"
    if module.endswith(".errors"):
        return "errors"
    return "types" if module.startswith("raftkv.client.") else "node"


def names(package: str, page: str | None = None) -> Iterator[str]:
    """The public names of ``package``, or those of one page. ``docs/hooks.py`` reads this table."""
    yield "Each name links to its source, which has the complete docstring.\n"
    yield "| Name | Summary |\n|---|---|"
    for name, origin in exports(package).items():
        if page in (None, page_of(name, origin)):
            module = importlib.import_module(origin)
            value, path = getattr(module, name), Path(inspect.getfile(module)).relative_to(ROOT)
            text = summary(value) if inspect.isclass(value) or inspect.isfunction(value) else "A type alias."
            yield f"| [`{name}`](../../../{path.as_posix()}) | {text} |"


def clients() -> Iterator[str]:
    yield from names("raftkv", "clients")
    yield "\nThe clients have these methods and properties:\n"
    yield "| Name | Summary |\n|---|---|"
    for name, member in inspect.getmembers(raftkv.AsyncClient):
        if not name.startswith("_") and hasattr(raftkv.Client, name):
            yield f"| `{name}` | {summary(member)} |"


# For each page: the name in the comments around its table, and the table's lines.
TABLES: dict[str, tuple[str, Callable[[], Iterator[str]]]] = {
    "decisions/index.md": ("decisions", decisions),
    "reference/serve.md": ("options", serve_options),
    "reference/rest.md": ("error codes", error_codes),
    "reference/python/clients.md": ("names of raftkv", clients),
    "reference/python/types.md": ("names of raftkv", partial(names, "raftkv", "types")),
    "reference/python/errors.md": ("names of raftkv", partial(names, "raftkv", "errors")),
    "reference/python/node.md": ("names of raftkv", partial(names, "raftkv", "node")),
    "reference/python/backup.md": ("names of raftkv.backup", partial(names, "raftkv.backup")),
    "reference/python/testing.md": ("names of raftkv.testing", partial(names, "raftkv.testing")),
    "reference/python/verify.md": ("names of raftkv.verify", partial(names, "raftkv.verify")),
}


@pytest.mark.parametrize("page", TABLES)
def test_the_table_is_current(page: str, rewrite: bool) -> None:
    (name, lines), path = TABLES[page], DOCS / page
    begin, end = f"<!-- {name}: begin -->\n", f"<!-- {name}: end -->\n"
    before, rest = path.read_text(encoding="utf-8").split(begin)
    _, after = rest.split(end)
    current = "\n".join([before + begin, *lines(), "", end + after])
    if rewrite:
        path.write_text(current, encoding="utf-8")
    assert path.read_text(encoding="utf-8") == current, f"run pytest --rewrite {__file__}"
