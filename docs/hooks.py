"""Hooks for MkDocs that generate the parts of the site which would go out of date if written by hand.

A page asks for a part with a comment on a line of its own, such as ``<!-- generated: decisions -->``.
"""

import importlib
import re
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import raftkv

DECISIONS = Path(__file__).with_name("decisions")


def decisions() -> Iterator[str]:
    """A table of the decision records, from the title and the date at the top of each."""
    yield "| Number | Decision | Date |\n|--:|---|---|"
    for path in sorted(DECISIONS.glob("[0-9]*.md"), key=lambda path: int(path.name.partition("-")[0])):
        header = re.match(r"# (\d+)\. (.+)\n\nDate: (\S+)", path.read_text(encoding="utf-8"))
        if header is None:
            raise ValueError(f"{path} must begin with '# NUMBER. Title', an empty line, and 'Date: DATE'")
        yield f"| {header[1]} | [{header[2]}]({path.name}) | {header[3]} |"


def error_codes() -> Iterator[str]:
    """A table of the errors that nodes return."""
    yield "| Status | Code | Meaning | Python exception |\n|---|---|---|---|"
    errors = [each for each in raftkv.RaftkvError.__subclasses__() if each.__module__ == "raftkv.errors"]
    for error in sorted(errors, key=lambda error: (error.status, error.code)):
        name = error.__name__
        yield f"| {error.status} | `{error.code}` | {error.title} | [`{name}`][raftkv.{name}] |"


def topic_of(name: str) -> str:
    """The page of the API reference that describes one of the names that ``raftkv`` exports."""
    module = getattr(getattr(raftkv, name), "__module__", "")
    if name in ("Client", "AsyncClient"):
        return "clients"
    if module.endswith(".errors"):
        return "errors"
    return "types" if module.startswith("raftkv.client.") else "node"


def exports(package: str, topic: str | None = None) -> Iterator[str]:
    """Instructions for mkdocstrings to describe the public names of ``package``, or those of one topic."""
    for name in sorted(importlib.import_module(package).__all__):
        is_listed = name[0].isalpha() and (package, name) != ("raftkv", "errors")
        if is_listed and (topic is None or topic_of(name) == topic):
            yield f"::: {package}.{name}\n"


PARTS: dict[str, Callable[[], Iterator[str]]] = {
    "decisions": decisions,
    "error codes": error_codes,
    "raftkv.testing": partial(exports, "raftkv.testing"),
    "raftkv.verify": partial(exports, "raftkv.verify"),
    **{topic: partial(exports, "raftkv", topic) for topic in ("clients", "types", "errors", "node")},
}


def on_page_markdown(markdown: str, **_: object) -> str:
    """Replace each request for a generated part with that part."""
    return re.sub(r"(?m)^<!-- generated: (.+) -->$", lambda match: "\n".join(PARTS[match[1]]()), markdown)
