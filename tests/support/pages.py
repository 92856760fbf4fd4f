"""Read the pages of the documentation."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"


def read(page: str) -> str:
    """The text of a page. ``page`` is its path from the root of the repository."""
    return (ROOT / page).read_text(encoding="utf-8")


def headings(text: str) -> list[str]:
    return re.findall(r"^#+ (.*)", re.sub(r"(?s)```.*?```", "", text), re.MULTILINE)


def section(text: str, heading: str) -> str:
    """The text below a heading of the second level, up to the next such heading."""
    return text.split(f"\n## {heading}\n")[1].partition("\n## ")[0]


def blocks(text: str, language: str) -> list[str]:
    """The blocks of code in ``language``."""
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)
