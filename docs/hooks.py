"""Hooks for MkDocs: the site has the dashboard's icon, and the complete docstrings of the Python API.

In the repository, the API's reference has tables of names and their signatures instead, each between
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
    """Replace each table and its signatures with instructions for mkdocstrings to describe these names."""
    return _NAMES.sub(lambda table: "\n".join(_instructions(table[1], table[2])), markdown)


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
