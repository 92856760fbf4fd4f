"""Tests for the README's comparison with etcd, which the benchmarks' ``--write`` computes from their page."""

import re

import pytest

from raftkv.consensus.types import RaftTiming
from tools.bench.common.comparison import (
    HEADLINES,
    SECTION,
    SUBJECTS,
    Comparison,
    count_wins,
    format_comparison,
    read_comparisons,
)
from tools.bench.common.harness import RunError
from tools.harness.pages import read_doc_page

PAGE = read_doc_page("docs/reference/benchmarks.md")
SAMPLE = """
<!-- scripts/bench failover --equal-timeouts: begin -->
| event | store | next write, ms: median | worst | failed writes |
| SIGSTOP | raftkv | **1,400** | 1,500 | 0 |
| SIGSTOP | etcd | **900** | 2,000 | 7 |
<!-- scripts/bench failover --equal-timeouts: end -->
<!-- scripts/bench workloads secured: begin -->
| workload | raftkv | etcd | unsecured raftkv |
| gets/s | 2 | 1 | 3 |
<!-- scripts/bench workloads secured: end -->
<!-- scripts/bench workloads rest: begin -->
| workload | raftkv | etcd |
| bare PUTs/s | 2,000 | 1,000 |
| bare GETs/s | 1 | 2 |
| lists/s | 100 | 101 |
| PUTs/s with a TTL | 5 |  |
<!-- scripts/bench workloads rest: end -->
"""


def test_readme_etcd_comparison_matches_benchmarks_page() -> None:
    section = f"<!-- {SECTION}: begin -->\n\n{format_comparison(PAGE)}\n<!-- {SECTION}: end -->"
    assert section in read_doc_page("README.md"), "run python -m tools.bench.common.comparison"


def test_every_figure_of_etcd_on_benchmarks_page_is_counted() -> None:
    workloads = re.findall(r"(?m)^\| workload \| raftkv \| etcd \|.*\n.*\n((?:\|.*\n)+)", PAGE)
    with_etcd = [row for table in workloads for row in table.splitlines() if not row.endswith("|  |")]
    assert sum(map(len, read_comparisons(PAGE).values())) == len(with_etcd) + PAGE.count("| etcd | **")


def test_comparison_names_only_tables_of_benchmarks_page() -> None:
    for table in {*SUBJECTS, *(headline.table for headline in HEADLINES)}:
        assert f"<!-- scripts/bench {table}: begin -->" in PAGE


def test_readme_and_page_name_default_election_timeouts() -> None:
    shortest_ms, longest_ms = RaftTiming().election_timeout_min_ms, RaftTiming().election_timeout_max_ms
    assert f"timeouts: {shortest_ms / 1000:g} to {longest_ms / 1000:g} s" in read_doc_page("README.md")
    assert f"{shortest_ms:g} to {longest_ms:g} ms" in PAGE
    assert longest_ms == 2 * shortest_ms, "as in etcd, or --equal-timeouts can't make them equal"


def test_comparison_marks_winners_counts_rows_of_both_stores_and_names_tables_that_etcd_leads() -> None:
    table, summary = format_comparison(SAMPLE).split("\n\n")
    assert [row.split(" | ", 1)[1] for row in table.splitlines()[2:]] == [
        "1,400 ms | **900 ms** |",
        "**2,000** | 1,000 |",
    ]
    assert " ".join(summary.split()) == (
        "Of the 5 [benchmarks](docs/reference/benchmarks.md) that measure both stores, raftkv wins 2, "
        "loses 2 and ties 1 (within 5 %). etcd leads in failover with equal timeouts. "
        "Where etcd offers several methods for a job, only the fastest is counted."
    )


def test_task_counts_once_against_fastest_way_of_etcd() -> None:
    rows = [
        Comparison("bookings/s, 50 tasks, against etcd's version", "900", "1,070"),
        Comparison("bookings/s, 50 tasks, against etcd's STM", "900", "51"),
        Comparison("bookings/s, 1 task, against etcd's STM", "200", "100"),
    ]
    assert count_wins(rows) == {"etcd": 1, "raftkv": 1}


def test_comparison_says_how_far_raftkv_leads_the_ways_that_it_beats_under_contention() -> None:
    counters = """<!-- scripts/bench workloads counters: begin -->
| workload | raftkv | etcd |
| bookings/s, 50 tasks, against etcd's STM | 1,000 | 50 |
| bookings/s, 50 tasks, against etcd's lock | 1,000 | 125 |
| bookings/s, 50 tasks, against etcd's version | 1,000 | 1,010 |
| bookings/s, 1 task, against etcd's lock | 200 | 100 |
<!-- scripts/bench workloads counters: end -->"""
    summary = " ".join(format_comparison(counters).split())
    assert "it has 3 methods for 50 Python tasks" in summary
    assert summary.endswith("raftkv is 8 to 20 times as fast as 2 of them.")


def test_comparison_refuses_table_that_lacks_row_of_readme() -> None:
    with pytest.raises(RunError, match="lacks 'bare PUTs/s'"):
        format_comparison(SAMPLE.replace("bare PUTs", "other PUTs"))


@pytest.mark.parametrize(
    ("row", "winner"),
    [
        (Comparison("gets/s, one at a time", "1,060", "1,000"), "raftkv"),
        (Comparison("full archive, 5,000 keys: updates/s", "9", "10"), "etcd"),
        (Comparison("p99 of a steady 600 puts/s of 2 KiB over gRPC, ms", "9", "10"), "raftkv"),
        (Comparison("follower restart, s", "0.78", "0.0905"), "etcd"),
        (Comparison("command: get", "105", "100"), None),
        (Comparison("command: get", "100", "105"), None),
    ],
)
def test_higher_rate_or_lower_cost_wins_unless_figures_are_close(row: Comparison, winner: str | None) -> None:
    assert row.winner == winner
