"""An extension of Markdown that gives the site the complete docstrings of the Python API.

In the repository, the API's reference has tables of names and their signatures instead, each between
``<!-- names of PACKAGE: begin -->`` and ``<!-- names of PACKAGE: end -->``.
"""

import json
import pkgutil
import re
from collections.abc import Iterator

from markdown import Extension, Markdown
from markdown.preprocessors import Preprocessor

from raftkv import RaftkvError

_NAMES = re.compile(r"<!-- names of (\S+): begin -->(.*?)<!-- names of \1: end -->", re.DOTALL)
_PRIORITY = 40  # before Markdown's own preprocessors, which hide comments and code blocks


class ApiNames(Extension):
    def extendMarkdown(self, md: Markdown) -> None:
        md.preprocessors.register(_TableReplacer(md), "api_names", _PRIORITY)


class _TableReplacer(Preprocessor):
    def run(self, lines: list[str]) -> list[str]:
        """Replace each table and its signatures with instructions for mkdocstrings to describe the names."""
        page = "\n".join(lines)
        return _NAMES.sub(lambda table: "\n".join(_instructions(table[1], table[2])), page).split("\n")


def _instructions(package: str, table: str) -> Iterator[str]:
    """Turn each row into an instruction."""
    for name in re.findall(r"^\| \[`([\w.]+)`\]", table, re.MULTILINE):
        options: dict[str, object] = {"heading": name, "toc_label": name, "heading_level": 3}

        # The clients' methods have rows of their own, in the tables of their subjects.
        if name in ("Client", "AsyncClient"):
            options["members"] = False

        # Otherwise, each error would repeat the members of its base class.
        if _is_derived_error(package, name):
            options |= {"inherited_members": False, "filters": ["!^_", "!^(code|status|title)$"]}
        yield f"::: {package}.{name}\n    options: {json.dumps(options)}\n"


def _is_derived_error(package: str, name: str) -> bool:
    value = pkgutil.resolve_name(f"{package}:{name}")
    return isinstance(value, type) and RaftkvError in value.__mro__[1:]
