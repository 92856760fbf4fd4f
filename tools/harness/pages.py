"""Functions for reading and parsing documentation pages."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"


def read_doc_page(page: str) -> str:
    """Return the text of ``page``, a path relative to the repository root."""
    return (ROOT / page).read_text(encoding="utf-8")


def find_headings(text: str) -> list[str]:
    return re.findall(r"^#+ (.*)", re.sub(r"(?s)```.*?```", "", text), re.MULTILINE)


def find_anchors(text: str) -> set[str]:
    """Return GitHub's heading anchors: lower case, without punctuation, with hyphens for spaces."""
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in find_headings(text)}


def extract_section(text: str, heading: str) -> str:
    """Return the text between a second-level heading and the next one."""
    return text.split(f"\n## {heading}\n")[1].partition("\n## ")[0]


def find_code_blocks(text: str, language: str) -> list[str]:
    """Return the fenced code blocks in ``language``."""
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)
