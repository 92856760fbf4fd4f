"""Tests that the pages, sections and rules cited outside docs/ exist.

This covers errors, help texts, alerts, comments and configuration files alike. The links within docs/ are
checked by ``tests/unit/test_lint_rules.py``.
"""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

import pytest

from tools.harness.pages import DOCS, ROOT, find_anchors, find_headings, read_doc_page

DIRECTORIES = (".ci", ".github", "deploy", "examples", "findings", "raftkv", "scripts", "tests", "tools")
GENERATED_DIRECTORIES = {".venv", "__pycache__", "node_modules"}
# These files have dead citations on purpose, or were written by earlier releases.
EXEMPT_PATHS = ("tests/releases", "tests/unit/docs/test_citations.py", "tests/unit/test_lint_rules.py")
# The name of the pages that tests write to temporary directories.
TEMPORARY_PAGE = "document.md"

# A line break in a comment or between two parts of a string.
LINE_BREAK = re.compile(r"""(?: ?["']\n\s*f?["']| *\n\s*(?:(?:#|//|\*) )?)""")
URL = re.compile(r"\w+://\S+")
PAGE_CITATION = re.compile(
    r"""
    (?:\\?"(?P<heading_before>[^"\\]+)\\?"\ (?:in|of)\ `*)?
    (?<![\w.-])(?P<page>(?:[\w-]+/)*[\w-]+\.md)\b
    (?:\#(?P<anchor>[\w-]+))?
    (?:`*,\ \\?"(?P<heading_after>[^"\\]+)\\?")?
    """,
    re.VERBOSE,
)
# Any path in docs/, such as that of a folder or an image.
DOCS_PATH = re.compile(r"(?<![\w./-])docs/[\w./-]*[\w/]")


@cache
def list_files_outside_docs() -> list[Path]:
    paths = [path for path in ROOT.iterdir() if path.is_file()]
    for directory in DIRECTORIES:
        for parent, children, names in os.walk(ROOT / directory):
            children[:] = set(children) - GENERATED_DIRECTORIES
            paths += [Path(parent, name) for name in names]
    return sorted(paths)


@cache
def read_pages(name: str) -> list[str]:
    """Return the text of each page whose path ends with ``name``. A bare name may match several."""
    paths = (*DOCS.rglob("*.md"), *list_files_outside_docs())
    return [path.read_text("utf-8") for path in paths if path.as_posix().endswith(f"/{name}")]


def has_cited_section(page: str, citation: re.Match[str]) -> bool:
    headings = {None, *(heading.replace("`", "") for heading in find_headings(page))}
    quoted = {text and text.replace("`", "") for text in citation.group("heading_before", "heading_after")}
    return quoted <= headings and citation["anchor"] in {None, *find_anchors(page)}


def find_dead_citations(text: str) -> Iterator[str]:
    """Yield the citations of pages, sections and other paths in docs/ that don't exist."""
    if ".md" not in text and "docs/" not in text:
        return
    text = LINE_BREAK.sub(" ", URL.sub("", text))
    for citation in PAGE_CITATION.finditer(text):
        exists = any(has_cited_section(page, citation) for page in read_pages(citation["page"]))
        if not exists and citation["page"] != TEMPORARY_PAGE:
            yield citation[0]
    for path in DOCS_PATH.findall(text):
        if not path.endswith(".md") and not (ROOT / path).exists():
            yield path


def iter_citing_files() -> Iterator[tuple[str, str]]:
    """Yield the path and content of each text file that is checked, whatever its language."""
    for path in list_files_outside_docs():
        name = path.relative_to(ROOT).as_posix()
        if not name.startswith(EXEMPT_PATHS):
            with suppress(UnicodeDecodeError):
                yield name, path.read_text("utf-8")


def test_pages_and_sections_cited_outside_docs_exist() -> None:
    dead = [f"{path}: {cited}" for path, text in iter_citing_files() for cited in find_dead_citations(text)]
    assert not dead, "\n" + "\n".join(dead)


def test_citation_check_reads_code_scripts_and_deploy_files() -> None:
    assert {path for path, _ in iter_citing_files()} >= {
        ".ci/full",
        "Dockerfile",
        "README.md",
        "deploy/chart/alerts.yml",
        "deploy/raftkv.service",
        "raftkv/dashboard/static/dashboard.js",
        "raftkv/errors.py",
        "scripts/e2e",
    }


@pytest.mark.parametrize(
    ("template", "live", "dead"),
    [
        ("See docs/internals/{}.md.", "design", "lost"),
        ("See docs/{}/design.md.", "internals", "guide"),
        ("as {}.md says", "design", "sign"),
        ("[a link](../../docs/internals/{}.md)", "design", "lost"),
        ("(``docs/internals/design.md#{}``)", "full-disks", "full"),
        ("design.md#{}", "etcds-api", "lost"),
        ('See "{}" in docs/internals/design.md.', "Full disks", "Full"),
        ('"See \\"{}\\" in docs/internals/design.md."', "Full disks", "Lost disks"),
        ('# See "{}\n    # disks" in\n    # ``design.md``.', "Full", "Lost"),
        ('// See "{}\n// disks" in design.md', "Full", "Lost"),
        ("""'See "{}" in '\n    'docs/internals/design.md'""", "Full disks", "Lost disks"),
        ('(docs/internals/design.md, "{}")', "Full disks", "Lost disks"),
        ("the pages in docs/{}/", "internals", "decisions"),
        ("docs/reference/{}.json", "shard-vectors", "lost"),
    ],
)
def test_citation_check_reports_only_the_dead_citation(template: str, live: str, dead: str) -> None:
    assert list(find_dead_citations(template.format(live))) == []
    assert len(list(find_dead_citations(template.format(dead)))) == 1


def test_citation_check_ignores_other_projects_and_patterns() -> None:
    text = 'https://example.org/docs/lost.md, tests/unit/docs/lost.py, "*.md" and f"docs/guide/{page}.md"'
    assert list(find_dead_citations(text)) == []


def test_rules_cited_in_consensus_code_are_listed_on_conformance_page() -> None:
    code = "".join(path.read_text("utf-8") for path in (ROOT / "raftkv/consensus").glob("*.py"))
    cited = set(re.findall(r"\b[CELMRS]\d{1,2}\b", code))
    assert cited
    assert cited <= set(
        re.findall(r"^\| `(\w+)`", read_doc_page("docs/internals/raft-in-the-code.md"), re.MULTILINE)
    )
