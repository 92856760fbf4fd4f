"""Cases, goals and tables of scripts/bench --against."""

from __future__ import annotations

import argparse
import shutil
from itertools import groupby

import pytest

from tests.benchmarks.throughput.baselines import Baselines
from tests.benchmarks.throughput.cases import GOALS, Case, Results, all_cases
from tests.benchmarks.throughput.compare import select_cases
from tests.benchmarks.throughput.compare_report import goals_table, tables
from tests.benchmarks.tools.harness import RunError
from tests.benchmarks.tools.stores import STAGES
from tests.benchmarks.tools.wrk import Run

BASELINES = Baselines(fdatasync_ms=0.3, websocket_ms=0.2, http_ms=0.25)
HALF, FIVE = Case("half", 64), Case("put", 64, stage="nodes")


def options(cases: str = "", *, only_goals: bool = False) -> argparse.Namespace:
    return argparse.Namespace(cases=cases, only_goals=only_goals, write=False)


@pytest.fixture(autouse=True)
def every_tool(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "which", lambda name: f"/usr/bin/{name}")


def run(per_second: float, p50_ms: float = 1.0, p99_ms: float = 2.0) -> Run:
    return Run(per_second, p50_ms, p99_ms, 0)


def test_every_goal_has_a_case() -> None:
    assert {goal.case for goal in GOALS} <= set(select_cases(options()))


def test_case_names_are_unique() -> None:
    names = [case.name for case in all_cases()]
    assert len(names) == len(set(names))


def test_only_goals() -> None:
    cases = select_cases(options(only_goals=True))
    assert set(cases) == {goal.case for goal in GOALS}
    assert len(cases) == len(set(cases))


def test_cases_are_grouped_by_stage_and_value_size() -> None:
    """So that clusters are started, and keys written, only once."""
    cases = select_cases(options())
    assert [stage for stage, _ in groupby(cases, lambda case: case.stage)] == list(STAGES)
    groups = [group for group, _ in groupby(cases, lambda case: (case.stage, case.value_bytes))]
    assert len(groups) == len(set(groups))


def test_cases_are_selected_by_pattern() -> None:
    assert select_cases(options("five nodes$")) == [FIVE]
    with pytest.raises(RunError, match="PUT, 64, leader; five nodes"):
        select_cases(options("six nodes"))


def test_goals_compare_medians() -> None:
    runs = {
        (HALF, "raftkv"): [run(1000, 1.0, 4.0), run(1000, 1.0, 9.0), run(1000, 1.0, 4.0)],
        (HALF, "etcd"): [run(500), run(500), run(500)],
        (FIVE, "raftkv"): [run(500), run(100), run(550)],
        (FIVE, "three"): [run(1000), run(1000), run(1000)],
    }
    assert goals_table(Results(runs, BASELINES)).splitlines()[2:] == [
        "| PUT at half load: 5 × p50 / p99 | 1 | 1.25 | met |",
        "| PUT, 64 connections: five nodes / three | 0.6 | 0.50 | **missed** |",
    ]


def test_comparisons_of_raftkv_with_itself_have_their_own_table() -> None:
    runs = {
        (HALF, "raftkv"): [run(1000)],
        (HALF, "etcd"): [run(500)],
        (FIVE, "raftkv"): [run(600)],
        (FIVE, "three"): [run(800)],
    }
    assert tables(Results(runs, BASELINES), [HALF, FIVE]) == (
        "| case | raftkv/s | p50, p99 ms | etcd gateway/s | p50, p99 ms | ratio |\n"
        "|---|---:|---:|---:|---:|---:|\n"
        "| PUT at half load, 64, leader | 1,000 | 1.00, 2.00 | 500 | 1.00, 2.00 | **2.00** |\n"
        "\n"
        "| case | raftkv/s | p50, p99 ms | three nodes/s | p50, p99 ms | ratio |\n"
        "|---|---:|---:|---:|---:|---:|\n"
        "| PUT, 64, leader; five nodes | 600 | 1.00, 2.00 | 800 | 1.00, 2.00 | **0.75** |\n"
    )
