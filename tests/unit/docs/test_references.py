"""Tests for the documentation's references to tests, golden scripts, mutants and symbols."""

import pkgutil
import re
from collections.abc import Iterator
from pathlib import Path

from tools.mutants.table import MUTANTS

ROOT = Path(__file__).parents[3]

# Pages name tests and golden scripts relative to one of these directories.
DIRECTORIES = (ROOT, ROOT / "tests/unit/consensus", ROOT / "tests/unit/golden")


def exists(name: str) -> bool:
    """Whether there is such a ``file.py::test``, ``script.txt`` or ``mutant: name``."""
    if name.startswith("mutant: "):
        return any(name == f"mutant: {mutant.name}" for mutant in MUTANTS)
    file, _, function = name.partition("::")
    texts = [path.read_text(encoding="utf-8") for folder in DIRECTORIES if (path := folder / file).is_file()]
    return any(not function or f"def {function}(" in text for text in texts)


def symbol_exists(name: str) -> bool:
    try:
        pkgutil.resolve_name(f"raftkv.consensus.{name}")
    except ImportError, AttributeError:
        return False
    return True


def find_broken_references(page: str) -> Iterator[str]:
    """Yield the broken references in ``page``. Symbols are read from the Code column, before Tests."""
    names = re.findall(r"`(mutant: [^`]+|[\w/]+\.py::\w+|\w+/[\w/]+\.txt)`", page)
    yield from (name for name in names if not exists(name))
    for rows in re.findall(r"\| Code \| Tests \|\n((?:\|.*\n)+)", page):
        for row in rows.splitlines():
            symbols = re.findall(r"`([^`]+)`", row.split("|")[-3])
            yield from (name for name in symbols if not symbol_exists(name))


def test_tests_scripts_mutants_and_symbols_named_in_docs_exist() -> None:
    pages = sorted((ROOT / "docs").rglob("*.md"))
    assert pages
    assert [
        f"{page.name}: {name}" for page in pages for name in find_broken_references(page.read_text("utf-8"))
    ] == []


def test_reference_check_reports_missing_tests_scripts_mutants_and_symbols() -> None:
    page = """
| Rule | Code | Tests |
|---|---|---|
| `sound` | `log.Log.append` | `election/prevote_requires_up_to_date_log.txt` `mutant: fsync does nothing` |
| `wrong` | `log.Log.lost` | `election/lost.txt` `mutant: lost` `test_log.py::test_lost` `lost.py::test_it` |
"""
    tests = ["election/lost.txt", "mutant: lost", "test_log.py::test_lost", "lost.py::test_it"]
    assert list(find_broken_references(page)) == [*tests, "log.Log.lost"]
