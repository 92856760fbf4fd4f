"""Builders of Prometheus metrics, for ``GET /metrics`` and the features that add to it."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from itertools import accumulate
from typing import Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from raftkv.base.metrics import Histogram
from raftkv.database import Database
from raftkv.database.status import NodeStatus

PREFIX = "raftkv_"

MetricsCollector = Callable[[Database], Awaitable[Iterable[Metric]]]


def has_caught_up_since_startup(status: NodeStatus) -> bool:
    """Return whether the store's size is meaningful. A node starts with its last snapshot, or empty."""
    return status["staleness_ms"] is not None


def to_cumulative_buckets(histogram: Histogram) -> list[tuple[str, float]]:
    """Return the histogram as (upper bound, cumulative count) pairs, as Prometheus expects."""
    return list(zip([*map(str, histogram.bounds), "+Inf"], accumulate(histogram.counts), strict=True))


def _build_metric(
    family: type[GaugeMetricFamily | CounterMetricFamily],
    name: str,
    description: str,
    value: float | Mapping[Any, float],
    *,
    by: str = "",
    prefix: str = PREFIX,
) -> Metric:
    """Build a metric. ``value`` is a number, or maps each value of the label ``by`` to a number."""
    if not isinstance(value, Mapping):
        return family(prefix + name, description, value)
    metric = family(prefix + name, description, labels=(by,))
    for label, number in sorted(value.items()):
        metric.add_metric((label,), number)
    return metric


gauge = partial(_build_metric, GaugeMetricFamily)
counter = partial(_build_metric, CounterMetricFamily)
