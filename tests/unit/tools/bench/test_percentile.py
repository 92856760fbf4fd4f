"""Tests for the benchmarks' percentiles."""

import pytest

from tools.bench.common.harness import RunError
from tools.bench.common.percentile import percentile


def test_percentile_uses_nearest_rank_and_rejects_empty_input() -> None:
    values = [float(n) for n in range(200, 0, -1)]
    assert [percentile(values, percent) for percent in (50, 99, 100)] == [100, 198, 200]
    assert percentile([7.0], 50) == 7
    with pytest.raises(RunError):
        percentile([], 50)
