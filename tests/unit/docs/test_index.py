"""Tests for the tables of pages in the overview and the README."""

import re

import pytest

from tools.harness.pages import DOCS, extract_section, read_doc_page


@pytest.mark.parametrize(
    ("page", "heading"), [("docs/index.md", "All pages"), ("README.md", "Documentation")]
)
def test_every_page_is_one_click_away(page: str, heading: str) -> None:
    linked = re.findall(r"\]\((?:docs/)?([\w/-]+\.md)\)", extract_section(read_doc_page(page), heading))
    pages = {path.relative_to(DOCS).as_posix() for path in DOCS.rglob("*.md")}
    assert pages - set(linked) <= {"index.md"}
