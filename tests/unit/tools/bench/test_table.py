"""Tests for the result table of ``scripts/bench workloads``."""

from tools.bench.workloads.store import ETCD, NEW, OLD
from tools.bench.workloads.table import WorkloadRow


class FakeStore:
    """A store that returns canned measurements, and fails when they run out."""

    def __init__(self, name: str, *figures: float) -> None:
        self.name = name
        self.figures = list(figures)

    async def settle(self) -> None:
        pass

    async def measure(self) -> float:
        return self.figures.pop()


async def test_result_table_marks_failed_store_and_shows_medians_of_other_stores() -> None:
    row = WorkloadRow("work", FakeStore.measure)
    figures = await row.measure_stores(
        [FakeStore(NEW, 1, 9, 2), FakeStore(OLD, 1), FakeStore(ETCD, 5, 4, 6)], 3
    )
    assert row.format_line([NEW, OLD, ETCD], figures) == "| work | 2 | failed | 5 |"
