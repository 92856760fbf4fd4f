"""Tests for what the site's strict build doesn't check: the navigation, and links to other files."""

import re

from tools.harness.pages import DOCS

# Code, and the tables that ``docs/api_names.py`` replaces.
NO_LINKS = re.compile(r"```.*?```|`[^`]*`|<!-- names of (\S+): begin -->.*?<!-- names of \1: end -->", re.S)


def test_navigation_lists_every_page() -> None:
    navigation = (DOCS.parent / "mkdocs.yml").read_text("utf-8").partition("\nnav:")[2]
    pages = [path.relative_to(DOCS).as_posix() for path in DOCS.rglob("*.md")]
    assert sorted(re.findall(r"\S+\.md$", navigation, re.MULTILINE)) == sorted(pages)


def test_relative_links_lead_to_files_of_the_site() -> None:
    links = {
        (page.parent / target).resolve()
        for page in DOCS.rglob("*.md")
        for target in re.findall(r"\]\((?!\w+:)([^)#\s]+)", NO_LINKS.sub("", page.read_text("utf-8")))
    }
    assert links
    assert links - {path.resolve() for path in DOCS.rglob("*") if path.is_file()} == set()
