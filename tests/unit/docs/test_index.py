"""Tests for the overview's table of pages."""

import re

from tools.harness.pages import DOCS, extract_section, read_doc_page


def test_overview_lists_every_page_and_readme_leads_there() -> None:
    linked = re.findall(r"\]\(([\w/-]+\.md)\)", extract_section(read_doc_page("docs/index.md"), "All pages"))
    pages = {path.relative_to(DOCS).as_posix() for path in DOCS.rglob("*.md")}
    assert pages - set(linked) <= {"index.md"}
    assert "](docs/index.md)" in extract_section(read_doc_page("README.md"), "Documentation")
