"""Tests for the README's comparison with etcd."""

from __future__ import annotations

import re

from tests.support.pages import read, section

FIGURE = r"\**([\d,]+)"


def measured(row: str) -> list[str]:
    """Return the first two figures of a row of the benchmarks."""
    match = re.search(
        rf"^\| {re.escape(row)} \| {FIGURE}\** \| {FIGURE}", read("docs/reference/benchmarks.md"), re.M
    )
    assert match is not None, row
    return list(match.groups())


def test_readme_etcd_comparison_matches_benchmarks_page() -> None:
    table = section(read("README.md"), "Compared with etcd")
    shown = [list(row) for row in re.findall(rf"^\|[^|]+\| {FIGURE}[^|]*\| {FIGURE}", table, re.M)]
    assert shown == [
        [measured("kill -9 | raftkv")[0], measured("kill -9 | etcd")[0]],
        [measured("silent partition | raftkv")[0], measured("silent partition | etcd")[0]],
        measured("puts/s, 50 tasks (`AsyncClient`)"),
        measured("puts/s, one at a time"),
        measured("conditional updates/s, 64 at a time"),
    ]
