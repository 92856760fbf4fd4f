"""Request counters, latency metrics and error logging."""

import logging
from time import perf_counter

from raftkv.api.stats.request_stats import RequestStats
from raftkv.base.logs import get_logger
from raftkv.base.metrics import NodeMetrics
from raftkv.errors import Outcome, RaftkvError

logger = get_logger(__name__)
_standard_logger = logging.getLogger(__name__)


class RequestMetrics:
    """Records the metrics of a node's requests. Shared by the REST API and etcd's API."""

    def __init__(self, node_metrics: NodeMetrics, stats: RequestStats) -> None:
        self.node_metrics = node_metrics
        self.stats = stats

        # True during graceful shutdown, when each connection is closed after its response.
        self.is_draining = False
        # Graceful shutdown compares these counters to tell whether requests are still running.
        self.started_count = 0
        self.finished_count = 0

    def record_duration(self, method: str, route_label: str, started_at_s: float) -> None:
        """Record the duration of a request that arrived at the ``perf_counter`` time ``started_at_s``."""
        self.node_metrics.request_latency[method, route_label].observe(perf_counter() - started_at_s)

    def log_request(self, method: str, path: str, status: int) -> None:
        # Checking the level on the standard library's logger is cheaper than calling the structured logger
        # for each request.
        if _standard_logger.isEnabledFor(logging.DEBUG):
            logger.debug("request", method=method, path=path, status=status)

    def record_and_convert_error(self, error: Exception, method: str, path: str) -> RaftkvError:
        """Count ``error``, and return the error for the client. Call this in the ``except`` block."""
        if isinstance(error, RaftkvError):
            self.node_metrics.errors[error.code] += 1

            # Drop the traceback, because its frames may keep large results alive.
            error.__traceback__ = None
            return error
        self.record_internal_error("Request failed", method=method, path=path)
        return RaftkvError("internal error; the node's log has the details", outcome=Outcome.UNKNOWN)

    def record_internal_error(self, event: str, **fields: str) -> None:
        """Log an unexpected exception as ``event``, and count it. Call this in the ``except`` block."""
        logger.exception(event, **fields)
        # The base class's error code stands for an internal error.
        self.node_metrics.errors[RaftkvError.code] += 1
