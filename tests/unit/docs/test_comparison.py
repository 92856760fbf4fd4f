"""The figures beside etcd in the README are those of the benchmarks."""

from __future__ import annotations

import re

from tests.support.pages import read, section

FIGURE = r"\**([\d,]+)"


def measured(row: str) -> list[str]:
    """Return the first two figures of a row of the benchmarks."""
    found = re.search(
        rf"^\| {re.escape(row)} \| {FIGURE}\** \| {FIGURE}", read("docs/reference/benchmarks.md"), re.M
    )
    assert found is not None, row
    return list(found.groups())


def test_the_comparison_with_etcd_is_current() -> None:
    table = section(read("README.md"), "Compared with etcd")
    shown = [list(row) for row in re.findall(rf"^\|[^|]+\| {FIGURE}[^|]*\| {FIGURE}", table, re.M)]
    assert shown == [
        [measured("kill -9 | raftkv")[0], measured("kill -9 | etcd")[0]],
        [measured("silent partition | raftkv")[0], measured("silent partition | etcd")[0]],
        measured("puts/s, 50 tasks (`AsyncClient`)"),
        measured("puts/s, one at a time"),
        measured("conditional updates/s, 64 at a time"),
    ]
