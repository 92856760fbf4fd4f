"""Tests for the README's comparison with etcd."""

import re

from tools.harness.pages import extract_section, read_doc_page

FIGURE = r"\**([\d,.]+)"


def read_benchmark_row(row: str) -> list[str]:
    """Return the first two figures of a row of the benchmarks."""
    match = re.search(
        rf"^\| {re.escape(row)} \| {FIGURE}\** \| {FIGURE}",
        read_doc_page("docs/reference/benchmarks.md"),
        re.M,
    )
    assert match is not None, row
    return list(match.groups())


def read_failover_medians(event: str) -> list[str]:
    return [read_benchmark_row(f"{event} | {store}")[0] for store in ("raftkv", "etcd")]


def test_readme_etcd_comparison_matches_benchmarks_page() -> None:
    table = extract_section(read_doc_page("README.md"), "Compared with etcd")
    shown = [list(row) for row in re.findall(rf"^\|[^|]+\| {FIGURE}[^|]*\| {FIGURE}", table, re.M)]
    assert shown == [
        read_failover_medians("kill -9"),
        read_failover_medians("kill -9, 30 ms between sites"),
        read_failover_medians("SIGSTOP"),
        read_benchmark_row("puts/s, 50 tasks (`AsyncClient`)"),
        read_benchmark_row("follower restart with 100 keys, s"),
    ]
