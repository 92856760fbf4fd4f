"""Histograms and counters of a node, for ``/metrics``. The callers measure the time.

A histogram is like one of Prometheus' client library, but takes a tenth of the time per observation, because
it is used on the hot path. Most values are observed once per batch, turn or fsync. Only requests that aren't
answered together are observed one by one.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from raftkv.base.recent_events import RecentEventLog

_LATENCY_BUCKETS_S = (
    0.0001,
    0.00025,
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
)
_BATCH_SIZE_BUCKETS = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000)


class Histogram:
    """Counts values in buckets.

    ``counts[i]`` is the number of values up to ``bounds[i]`` and above the previous bound. The last count is
    for larger values. Values must be observed on one thread, but can be read on any.
    """

    __slots__ = ("bounds", "counts", "sum")

    def __init__(self, bounds: Iterable[float]) -> None:
        """``bounds`` must be in ascending order."""
        self.bounds = tuple(bounds)
        self.counts = [0] * (len(self.bounds) + 1)
        self.sum = 0.0

    def observe(self, value: float) -> None:
        self.counts[bisect_left(self.bounds, value)] += 1
        self.sum += value


def new_latency_histogram() -> Histogram:
    """A histogram of durations, from a tenth of a millisecond to five seconds."""
    return Histogram(_LATENCY_BUCKETS_S)


def new_batch_size_histogram() -> Histogram:
    """A histogram of numbers of commands."""
    return Histogram(_BATCH_SIZE_BUCKETS)


@dataclass(slots=True)
class NodeMetrics:
    """All histograms and counters of one node since its start."""

    requests: defaultdict[tuple[str, str], Histogram] = field(
        default_factory=lambda: defaultdict(new_latency_histogram)
    )
    """Time to answer a request, by method and route, including the waiting time of long polls and lock
    requests. Plain reads that are answered together get the same time: from the arrival of the first to the
    last response.
    """
    errors: defaultdict[str, int] = field(default_factory=lambda: defaultdict(int))
    """Error responses, by code."""
    websockets: int = 0
    """WebSockets that are open now."""
    websocket_calls: int = 0
    """Calls that were answered over a WebSocket, without those that had to use REST."""
    etcd_calls: defaultdict[tuple[str, str, str], int] = field(default_factory=lambda: defaultdict(int))
    """Finished calls of etcd's API, by gRPC's path, type and code."""
    etcd_failed_writes: int = 0
    """Writes through etcd's API that weren't committed in time."""
    batch_size: Histogram = field(default_factory=new_batch_size_histogram)
    """Commands per batch of this node's clients."""
    commit: Histogram = field(default_factory=new_latency_histogram)
    """Time from creating a batch until it is applied on this node, which is when its clients are answered."""
    apply: Histogram = field(default_factory=new_latency_histogram)
    """Time to apply the committed entries of a turn."""
    turn: Histogram = field(default_factory=new_latency_histogram)
    """Duration of a turn, during which the event loop does nothing else."""
    fsync: Histogram = field(default_factory=new_latency_histogram)
    loop_lag: Histogram = field(default_factory=new_latency_histogram)
    """Delay of a timer of the event loop."""
    loop_stalls: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=100))
    """The start and the end, by ``perf_counter``, of the latest long delays of such a timer."""
    gc_pause: Histogram = field(default_factory=new_latency_histogram)
    """Duration of garbage collections, which stop everything else."""
    elections: int = 0
    """Elections that this node started."""
    leader_changes: int = 0
    """Leader changes that this node observed."""
    task_failures: dict[str, int] = field(default_factory=dict)
    """Failures of background tasks, by the name of the task."""
    events: RecentEventLog = field(default_factory=RecentEventLog)
