"""Percentiles of latencies."""

import math
from collections.abc import Sequence

from tools.bench.common.harness import RunError


def percentile(values: Sequence[float], percent: float) -> float:
    """Return the nearest-rank percentile. Raises RunError if ``values`` is empty."""
    if not values:
        raise RunError("No request was answered")
    return sorted(values)[math.ceil(len(values) * percent / 100) - 1]
