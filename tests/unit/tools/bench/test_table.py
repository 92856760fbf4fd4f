"""Turns, medians and verdicts of scripts/bench workloads."""

from __future__ import annotations

import pytest

from tools.bench.workloads.store import ETCD, NEW, OLD
from tools.bench.workloads.table import Row, Target, rate_of, share_of, sooner_than


@pytest.mark.parametrize(
    ("target", "verdict"),
    [
        (rate_of(OLD, 2), ["0.50", "**missed**"]),
        (sooner_than(OLD, 2), ["2.00", "met"]),
        (share_of(OLD, 0.5), ["0.50", "met"]),
        (Target("at most 3", at_most=3), ["4.00", "**missed**"]),
        (rate_of(ETCD, 1), ["", "not measured"]),
    ],
)
def test_verdict(target: Target, verdict: list[str]) -> None:
    assert target.cells({NEW: 4, OLD: 8})[1:] == verdict


class Recorded:
    """A store that fails when its figures have run out."""

    def __init__(self, name: str, *figures: float) -> None:
        self.name, self.figures = name, list(figures)

    async def settle(self) -> None:
        pass

    async def measure(self) -> float:
        return self.figures.pop()


async def test_a_failure_costs_only_its_own_figure() -> None:
    row = Row("work", Recorded.measure, rate_of(OLD, 1))
    figures = await row.take_turns([Recorded(NEW, 1, 9, 2), Recorded(OLD, 1), Recorded(ETCD, 5, 4, 6)], 3)
    assert row.line(figures) == "| work | 2 | failed | 5 | 1 × as fast as old |  | not measured |"
