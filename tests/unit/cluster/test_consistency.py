"""Tests for reads at every consistency level during a partition. See docs/guide/consistency.md."""

from pathlib import Path

import pytest

from tools.e2e.partition_demo import LEVELS, MAX_STALENESS, read_across_partition


@pytest.mark.slow
async def test_minority_partition_serves_only_unbounded_stale_reads(tmp_path: Path) -> None:
    before, minority, majority = await read_across_partition(tmp_path)
    for level in LEVELS:
        expected = 503 if "min_revision" in level else 200  # that revision is written later
        assert before[level].status == expected, level
        assert majority[level].raw == b"new", level
    assert {level: reply.status for level, reply in minority.items()} == {
        "linearizable": 503,
        "lease": 503,
        f"stale, {MAX_STALENESS}": 503,
        "stale": 200,
        "stale, min_revision=2": 503,
    }
    assert minority["stale"].raw == b"old"
    assert minority[f"stale, {MAX_STALENESS}"].body["code"] == "too_stale"
    assert minority["stale, min_revision=2"].body["code"] == "revision_not_reached"
    assert int(minority["stale"].headers["Raftkv-Staleness-Ms"]) > 0
