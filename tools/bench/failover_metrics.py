"""Pure functions that compute the metrics of scripts/bench failover.

- Recovery: the time from the fault to the first acknowledgement of a write that was *sent after* it.
  Responses that were already in flight don't count.
- Gap: the longest time between two acknowledgements, of which the second came after the fault.

The same metrics before the fault give the machine's baseline.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import median

from tools.harness.load import AcknowledgedWrite

BIN_S = 0.01
# The plotted time window around the fault.
BEFORE_S = 0.5
AFTER_S = 2.0
BINS = round((BEFORE_S + AFTER_S) / BIN_S)


@dataclass(frozen=True, slots=True)
class RoundMetrics:
    """Metrics of one injected fault.

    Attributes:
        before_ms: Median latency during the ``BEFORE_S`` before the fault.
        before_gap_ms: Longest gap during the same period.
        per_bin: Acknowledgements per ``BIN_S``.
    """

    recovery_ms: float
    gap_ms: float
    before_ms: float
    before_gap_ms: float
    slowest_ms: float
    acked: int
    failures: Mapping[str, str]
    violations: tuple[str, ...]  # lost or duplicated writes, by node
    per_bin: tuple[int, ...]


def compute_round_metrics(
    acks: Sequence[AcknowledgedWrite],
    failures: Mapping[str, str],
    violations: Sequence[str],
    *,
    started_at: float,
    injected_at: float,
) -> RoundMetrics:
    """Compute the metrics of a fault whose injection lasted from ``started_at`` to ``injected_at``.

    ``acks`` must include writes sent before and after the fault.
    """
    times = [ack.acked_at for ack in acks]
    before_at = started_at - BEFORE_S
    return RoundMetrics(
        recovery_ms=(min(ack.acked_at for ack in acks if ack.sent_at >= injected_at) - started_at) * 1e3,
        gap_ms=longest_gap_s(times, started_at) * 1e3,
        before_ms=median(ack.latency_s for ack in acks if before_at <= ack.acked_at < started_at) * 1e3,
        before_gap_ms=longest_gap_s([at for at in times if at < started_at], before_at) * 1e3,
        slowest_ms=max(ack.latency_s for ack in acks) * 1e3,
        acked=len(acks),
        failures=dict(failures),
        violations=tuple(violations),
        per_bin=count_by_bin([at - started_at for at in times]),
    )


def longest_gap_s(times: Sequence[float], since: float) -> float:
    """Return the longest gap between consecutive ``times`` that ends after ``since``, or 0."""
    return max((later - earlier for earlier, later in pairwise(sorted(times)) if later > since), default=0.0)


def count_by_bin(times_s: Sequence[float]) -> tuple[int, ...]:
    """Count times, in seconds from the fault, by bin. Times outside the bins are ignored."""
    counts = [0] * BINS
    for time_s in times_s:
        index = int((time_s + BEFORE_S) // BIN_S)
        if 0 <= index < BINS:
            counts[index] += 1
    return tuple(counts)


FailoverResults = Mapping[tuple[str, str], Sequence[RoundMetrics]]
"""(fault, store) -> rounds"""
