"""Tests for the metrics of ``scripts/bench failover``."""

from collections.abc import Sequence

import pytest

from tools.bench.failover_metrics import (
    AFTER_S,
    BEFORE_S,
    BIN_S,
    BINS,
    RoundMetrics,
    compute_round_metrics,
    count_by_bin,
    longest_gap_s,
)
from tools.harness.load import AcknowledgedWrite

STARTED_AT = 100.0


def ack(sent_s: float, acked_s: float) -> AcknowledgedWrite:
    """Return an ``AcknowledgedWrite``, given times in seconds relative to the fault."""
    return AcknowledgedWrite(STARTED_AT + sent_s, STARTED_AT + acked_s)


def round_of(acks: Sequence[AcknowledgedWrite], injected_s: float = 0.0) -> RoundMetrics:
    return compute_round_metrics(acks, {}, (), started_at=STARTED_AT, injected_at=STARTED_AT + injected_s)


def test_recovery_time_counts_only_writes_sent_after_fault_injection() -> None:
    acks = [ack(-0.2, -0.1), ack(-0.1, 0.02), ack(0.01, 0.03), ack(0.05, 0.3), ack(0.04, 0.2), ack(0.3, 0.4)]
    result = round_of(acks, injected_s=0.035)
    assert result.recovery_ms == pytest.approx(200)
    assert result.slowest_ms == pytest.approx(250)
    assert result.acked == 6


def test_longest_gap_counts_only_gaps_ending_after_fault() -> None:
    assert longest_gap_s([9.0, 1.0, 8.0, 5.0, 5.5], since=5.2) == 2.5
    assert longest_gap_s([1.0, 5.0, 5.5], since=3.0) == 4.0
    assert longest_gap_s([1.0, 5.0], since=5.0) == 0.0


def test_baseline_latency_and_gap_use_writes_acknowledged_shortly_before_fault() -> None:
    before = [ack(-0.9, -0.8), ack(-0.31, -0.3), ack(-0.28, -0.25), ack(-0.2, -0.1)]
    result = round_of([*before, ack(0.0, 0.5)])
    assert result.before_ms == pytest.approx(30)  # median of 10, 30 and 100
    assert result.before_gap_ms == pytest.approx(500)  # starts earlier than BEFORE_S, ends later
    assert result.gap_ms == pytest.approx(600)


def test_histogram_counts_only_timestamps_inside_window_around_fault() -> None:
    middle = round(BEFORE_S / BIN_S)
    times_s = [-BEFORE_S - 0.001, -BEFORE_S + 0.001, -0.001, 0.001, 0.009, AFTER_S - 0.001, AFTER_S + 0.001]
    counts = count_by_bin(times_s)
    assert len(counts) == BINS
    assert {number: count for number, count in enumerate(counts) if count} == {
        0: 1,
        middle - 1: 1,
        middle: 2,
        BINS - 1: 1,
    }
