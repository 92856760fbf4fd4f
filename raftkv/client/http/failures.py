"""Decides when a client call stops retrying, and which error it raises. This module does no I/O.

A call may make several attempts, on different nodes, and the ``outcome`` of its final error must hold for all
of them. If any attempt may have applied the write, the outcome is unknown, with two exceptions:

- An error with the outcome ``applied`` is raised immediately, whatever other attempts have reported.
- Some errors prove that no attempt succeeded, such as a failed condition stored under the idempotency key.
"""

from raftkv.client.errors import INVALID_REQUEST_STATUSES, InvalidResponse, StaleConnection, Unreachable
from raftkv.client.http.endpoints import EndpointPool
from raftkv.client.requests import Request
from raftkv.errors import (
    IdempotencyKeyReleased,
    LockHeld,
    NoQuorum,
    NoSuccessor,
    NoSuchLease,
    NotFound,
    Outcome,
    RaftkvError,
    ShuttingDown,
    TimedOut,
    TooManyIdempotencyKeys,
    TooManyLeases,
    TooManyLogins,
    WorkBudgetExceeded,
    WrongCluster,
)
from raftkv.protocol.cluster_id import WRONG_CLUSTER_STATUS

# A call fails early after this many rounds through all endpoints, if they appear to be misconfigured, or all
# reject the request.
_MAX_REJECTED_ROUNDS = 4

# Statuses after which a retry may succeed, either on another node or later.
_RETRYABLE_STATUSES = frozenset({WRONG_CLUSTER_STATUS, 408, 429, 502, 503, 504})

# Errors with these statuses normally come from executing the write, such as a failed condition.
_STATE_MACHINE_STATUSES = frozenset({404, 409, 410, 412, 422})

# These errors have a retryable status, but every node would return them.
_CLUSTER_WIDE_ERRORS = (TooManyIdempotencyKeys, TooManyLeases, TooManyLogins, NoSuccessor)
_UNAVAILABLE_ERRORS = (Unreachable, NoQuorum, TimedOut, ShuttingDown, WrongCluster)

# How informative an error is, by its source. Higher is better.
_RANK_NO_RESPONSE = 0
_RANK_OTHER_SERVER = 1
_RANK_THIS_CLUSTER = 2


class CallErrorTracker:
    """The errors collected from the attempts of one call.

    Pass each error to ``record_outcome_or_raise_if_applied``, and then to ``record_failure_or_raise`` unless
    the same node is retried immediately.
    """

    def __init__(self, request: Request) -> None:
        self._request = request
        # The last error after which the write may have been applied.
        self._unknown_outcome_error: RaftkvError | None = None
        # The most informative error response so far. It is more useful than a later connection failure.
        self._best_response_error: RaftkvError | None = None
        self._failure_summary = ""
        self._wrong_cluster_endpoints: set[str] = set()
        # The non-retryable statuses returned by servers that aren't raftkv nodes, by endpoint.
        self._non_node_statuses: dict[str, int] = {}

    @property
    def _is_write(self) -> bool:
        return self._request.is_write

    def record_outcome_or_raise_if_applied(self, error: RaftkvError) -> RaftkvError:
        """Record an attempt's outcome, and return the error as the application should see it.

        The error is raised instead if the write was applied.
        """
        if error.outcome == Outcome.APPLIED:
            raise error
        if isinstance(error, StaleConnection):
            # ``StaleConnection`` is internal, so convert it to its public base class.
            error = Unreachable(error.detail, outcome=error.outcome)
        if not self._is_write:
            # A read changes nothing, regardless of what a proxy responded.
            error.outcome = Outcome.NOT_APPLIED
        elif error.outcome == Outcome.UNKNOWN:
            self._unknown_outcome_error = error
        return error

    def record_failure_or_raise(
        self, endpoint: str, error: RaftkvError, endpoints: EndpointPool, inflight_count: int
    ) -> None:
        """Record an error from ``endpoint``, or raise the call's final error if no retry can succeed."""
        if isinstance(error, InvalidResponse):
            # Another server, such as a proxy, responded. Whatever the status, only this endpoint has failed.
            if error.status < 500 and error.status not in _RETRYABLE_STATUSES:
                self._non_node_statuses[endpoint] = error.status
        elif is_wrong_cluster_error(error):
            # Keep trying until every endpoint has turned out to belong to another cluster.
            self._wrong_cluster_endpoints.add(endpoint)
            if self._wrong_cluster_endpoints.issuperset(endpoints.all):
                if self.write_may_have_been_applied(inflight_count):
                    error.outcome = Outcome.UNKNOWN
                raise self._unknown_outcome_error or error
        elif _is_cluster_wide_error(error):
            if self.write_may_have_been_applied(inflight_count) and not _proves_no_attempt_succeeded(
                error, self._request
            ):
                error.outcome = Outcome.UNKNOWN
            raise error

        self._keep_if_most_informative(error)

    def _keep_if_most_informative(self, error: RaftkvError) -> None:
        """Update ``_best_response_error``. Among equally informative responses, the latest wins."""
        rank = _rank_error(error)
        if rank == _RANK_NO_RESPONSE:
            return
        if self._best_response_error is None or rank >= _rank_error(self._best_response_error):
            self._best_response_error = error

    def save_failure_summary(self, endpoints: EndpointPool, *, is_near_deadline: bool) -> None:
        """Save the endpoints' failure reasons, to report them if no node responds."""
        # An attempt just before the deadline may have simply run out of time, so keep the earlier reasons.
        if is_near_deadline and self._failure_summary:
            return
        self._failure_summary = endpoints.failure_summary

    def write_may_have_been_applied(self, inflight_count: int) -> bool:
        """Return whether a failed or still running attempt may have applied the write."""
        return self._unknown_outcome_error is not None or (self._is_write and inflight_count > 0)

    @property
    def is_unapplied_write(self) -> bool:
        """Whether the call is a write, and none of its failed attempts can have applied it."""
        return self._is_write and self._unknown_outcome_error is None

    def should_give_up(self, endpoints: EndpointPool, attempt_count: int) -> bool:
        """Return whether enough attempts show that all endpoints are misconfigured or reject the request."""
        if self._request.waits_for_startup or attempt_count < _MAX_REJECTED_ROUNDS * len(endpoints):
            return False
        rejected_everywhere = all(
            self._non_node_statuses.get(endpoint) in INVALID_REQUEST_STATUSES for endpoint in endpoints.all
        )
        # A call that is meant to wait (``wait_s``), such as a long poll, keeps trying despite rejections.
        if rejected_everywhere and not self._request.wait_s:
            return True
        return endpoints.is_misconfigured(self._non_node_statuses)

    def build_final_error(self) -> RaftkvError:
        """Return the error to raise after all attempts have failed. An unknown outcome takes precedence."""
        unknown_outcome_error = self._unknown_outcome_error
        response_error = self._best_response_error
        if (
            isinstance(unknown_outcome_error, InvalidResponse)
            and response_error is not None
            and not isinstance(response_error, InvalidResponse)
        ):
            # A proxy's error says little, so add the reason that a node gave.
            unknown_outcome_error.detail += f". A node responded: {response_error.detail}"
        return unknown_outcome_error or response_error or Unreachable(self._failure_summary)


def is_wrong_cluster_error(error: RaftkvError) -> bool:
    return error.status == WRONG_CLUSTER_STATUS and not isinstance(error, InvalidResponse | Unreachable)


def is_cluster_unavailable_error(error: RaftkvError) -> bool:
    """Return whether the error means that the cluster was unavailable for the request."""
    # ``InvalidResponse.code`` is also the default for responses without a code, like a failed health check.
    return isinstance(error, _UNAVAILABLE_ERRORS) or error.code == InvalidResponse.code


def _is_cluster_wide_error(error: RaftkvError) -> bool:
    """Return whether other nodes are expected to respond with this error too, so failover is skipped."""
    if isinstance(error, Unreachable):
        return False
    return error.status not in _RETRYABLE_STATUSES or isinstance(error, _CLUSTER_WIDE_ERRORS)


def _rank_error(error: RaftkvError) -> int:
    if isinstance(error, Unreachable):
        return _RANK_NO_RESPONSE
    return _RANK_OTHER_SERVER if isinstance(error, InvalidResponse | WrongCluster) else _RANK_THIS_CLUSTER


def _proves_no_attempt_succeeded(error: RaftkvError, request: Request) -> bool:
    """Return whether the error proves that no other attempt of the call succeeded.

    For example, a write with an idempotency key times out on node A, and is resent to node B:

    - B responds with 412, a failed condition. The state machine stores that result under the idempotency key,
      so the attempt on A can't have a different one.
    - B responds with 413, because the body exceeds its size limit. That proves nothing, because A may have a
      higher limit. The same goes for errors that depend on a node's version, or on timing.
    """
    if request.idempotency_key is None:
        # If an earlier attempt had acquired the lock, this one would have found its lock entry.
        return isinstance(error, LockHeld | NoSuchLease)
    if isinstance(error, NotFound | IdempotencyKeyReleased):
        # These can occur without the write being executed.
        return False
    return error.status in _STATE_MACHINE_STATUSES or isinstance(error, TooManyLeases | WorkBudgetExceeded)
