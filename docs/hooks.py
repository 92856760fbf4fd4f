"""Hooks for MkDocs: the site has the dashboard's icon, and the complete docstrings of the Python API.

In the repository, each page of the API's reference has a table of its names instead, between the comments
``<!-- names of PACKAGE: begin -->`` and ``<!-- names of PACKAGE: end -->``.
"""

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

_ICON = Path(__file__).parents[1] / "raftkv/dashboard/static/icon.svg"
_NAMES = re.compile(r"<!-- names of (\S+): begin -->(.*?)<!-- names of \1: end -->", re.DOTALL)


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the dashboard's icon, which ``mkdocs.yml`` names as the logo."""
    files.append(File.generated(config, "images/icon.svg", abs_src_path=str(_ICON)))
    return files


def on_page_markdown(markdown: str, **_: object) -> str:
    """Replace each table of names with instructions for mkdocstrings to describe these names."""

    def instructions(table: re.Match[str]) -> str:
        names = re.findall(r"^\| \[`(\w+)`\]", table[2], re.MULTILINE)
        return "\n".join(f"::: {table[1]}.{name}\n" for name in names)

    return _NAMES.sub(instructions, markdown)
