"""A hook for MkDocs: in the site, the reference of the Python API has the complete docstrings.

In the repository, each page of the reference has a table of its names instead, between the comments
``<!-- names of PACKAGE: begin -->`` and ``<!-- names of PACKAGE: end -->``.
"""

import re

_NAMES = re.compile(r"<!-- names of (\S+): begin -->(.*?)<!-- names of \1: end -->", re.DOTALL)


def on_page_markdown(markdown: str, **_: object) -> str:
    """Replace each table of names with instructions for mkdocstrings to describe these names."""

    def instructions(table: re.Match[str]) -> str:
        names = re.findall(r"^\| \[`(\w+)`\]", table[2], re.MULTILINE)
        return "\n".join(f"::: {table[1]}.{name}\n" for name in names)

    return _NAMES.sub(instructions, markdown)
