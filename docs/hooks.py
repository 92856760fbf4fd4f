"""Hooks for MkDocs: the site has the dashboard's icon, and the complete docstrings of the Python API.

In the repository, each page of the API's reference has a table of its names instead, between the comments
``<!-- names of PACKAGE: begin -->`` and ``<!-- names of PACKAGE: end -->``.
"""

import json
import pkgutil
import re
from collections.abc import Iterator
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

from raftkv import RaftkvError

_ICON = Path(__file__).parents[1] / "raftkv/dashboard/static/icon.svg"
_NAMES = re.compile(r"<!-- names of (\S+): begin -->(.*?)<!-- names of \1: end -->", re.DOTALL)


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the dashboard's icon, which ``mkdocs.yml`` names as the logo."""
    files.append(File.generated(config, "images/icon.svg", abs_src_path=str(_ICON)))
    return files


def on_page_markdown(markdown: str, **_: object) -> str:
    """Replace each table of names with instructions for mkdocstrings to describe these names."""
    return _NAMES.sub(lambda tables: "\n".join(_instructions(tables[1], tables[2])), markdown)


def _instructions(package: str, tables: str) -> Iterator[str]:
    """Keep the headings between the tables, and turn each row into an instruction."""
    level = 2
    for heading, name in re.findall(r"^(## .*)|^\| \[`([\w.]+)`\]", tables, re.MULTILINE):
        if heading:
            level = 3
            yield f"{heading}\n"
            continue
        options: dict[str, object] = {"heading": name, "toc_label": name, "heading_level": level}

        # The clients' methods have rows of their own, on the pages of their subjects.
        if name in ("Client", "AsyncClient"):
            options["members"] = False

        # Otherwise, each error would repeat the members of its base class.
        if _is_derived_error(package, name):
            options |= {"inherited_members": False, "filters": ["!^_", "!^(code|status|title)$"]}
        yield f"::: {package}.{name}\n    options: {json.dumps(options)}\n"


def _is_derived_error(package: str, name: str) -> bool:
    value = pkgutil.resolve_name(f"{package}:{name}")
    return isinstance(value, type) and RaftkvError in value.__mro__[1:]
