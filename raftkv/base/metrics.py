"""A node's histograms and counters, exported at ``/metrics``. Callers do their own timing.

``Histogram`` is used on the hot path. It works like the histogram of the Prometheus client library, but an
observation takes a tenth of the time. Most values are observed once per command batch, fsync or turn. Only
requests whose responses aren't batched are observed individually.
"""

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
        """Create an empty histogram. ``bounds`` must be in ascending order."""
        self.bounds = tuple(bounds)
        self.counts = [0] * (len(self.bounds) + 1)
        self.sum = 0.0

    def observe(self, value: float) -> None:
        self.counts[bisect_left(self.bounds, value)] += 1
        self.sum += value


def new_latency_histogram() -> Histogram:
    """Create a histogram for durations from 0.1 ms to 5 s."""
    return Histogram(_LATENCY_BUCKETS_S)


def new_batch_size_histogram() -> Histogram:
    """Create a histogram for the number of commands per batch."""
    return Histogram(_BATCH_SIZE_BUCKETS)


@dataclass(slots=True)
class NodeMetrics:
    """All histograms and counters of one node, since startup."""

    request_latency: defaultdict[tuple[str, str], Histogram] = field(
        default_factory=lambda: defaultdict(new_latency_histogram)
    )
    """Request latency by method and route. The routes of long polls and waiting lock requests end in ?wait.

    Plain reads that are served together all record the same latency: from the first arrival to the last
    response.
    """
    errors: defaultdict[str, int] = field(default_factory=lambda: defaultdict(int))
    """Error responses, by code."""
    open_websockets: int = 0
    """Currently open WebSockets."""
    websocket_calls: int = 0
    """Calls served over a WebSocket, excluding calls that had to fall back to REST."""
    etcd_calls: defaultdict[tuple[str, str, str], int] = field(default_factory=lambda: defaultdict(int))
    """Completed etcd API calls, by gRPC path, call type and status code."""
    etcd_failed_writes: int = 0
    """Writes through etcd's API that weren't committed in time."""
    batch_size: Histogram = field(default_factory=new_batch_size_histogram)
    """The size of each command batch created on this node."""
    commit_latency: Histogram = field(default_factory=new_latency_histogram)
    """Time from creating a command batch until it is applied locally, and its clients get responses."""
    apply_duration: Histogram = field(default_factory=new_latency_histogram)
    """Time to apply the committed entries of a turn."""
    turn_duration: Histogram = field(default_factory=new_latency_histogram)
    """Duration of a turn, during which the event loop does nothing else."""
    fsync_duration: Histogram = field(default_factory=new_latency_histogram)
    loop_lag: Histogram = field(default_factory=new_latency_histogram)
    """How late an event loop timer fires."""
    loop_stalls: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=100))
    """The (start, end) of the most recent long event loop delays, as ``perf_counter`` values."""
    gc_pause: Histogram = field(default_factory=new_latency_histogram)
    """Duration of garbage collections, which stop everything else."""
    elections: int = 0
    """Elections that this node started."""
    leader_changes: int = 0
    """Leader changes that this node observed."""
    task_failures: dict[str, int] = field(default_factory=dict)
    """Background task failures, by task name."""
    events: RecentEventLog = field(default_factory=RecentEventLog)
