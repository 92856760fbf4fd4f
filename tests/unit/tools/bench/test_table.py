"""Turns and medians of scripts/bench workloads."""

from __future__ import annotations

from tools.bench.workloads.store import ETCD, NEW, OLD
from tools.bench.workloads.table import Row


class Recorded:
    """A store that fails when its figures have run out."""

    def __init__(self, name: str, *figures: float) -> None:
        self.name = name
        self.figures = list(figures)

    async def settle(self) -> None:
        pass

    async def measure(self) -> float:
        return self.figures.pop()


async def test_a_failure_costs_only_its_own_figure() -> None:
    row = Row("work", Recorded.measure)
    figures = await row.take_turns([Recorded(NEW, 1, 9, 2), Recorded(OLD, 1), Recorded(ETCD, 5, 4, 6)], 3)
    assert row.line([NEW, OLD, ETCD], figures) == "| work | 2 | failed | 5 |"
