"""Tests for the result table of ``scripts/bench queues``."""

from tools.bench.queues.bench import format_table


def test_queue_benchmark_table_computes_median_per_column() -> None:
    rounds = [[1234, 9, 1, 0.5, 7], [9999, 2, 3, 0.25, 8], [10, 4, 8, 0.125, 6]]
    lines = format_table({"rq | Redis": rounds}).splitlines()
    assert lines[2] == "| rq | Redis | 1,230 | 4 | 3 | 0.25 | 7 |"
    assert len({line.count("|") for line in lines}) == 1
