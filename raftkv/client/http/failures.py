"""Records the errors of one call, and decides whether it ends, with which error and which outcome.

This module is pure. Rules:

- An error that every node would return (400, 404, 409, 412 ...) is raised at once.
- A response that isn't from a node is a failure of its endpoint, whatever its status.
- An error's outcome is ``unknown`` if any node may have received the write, unless the error holds for all
  attempts. A result that is recorded for the idempotency key does.
- An error with the outcome ``applied`` is raised at once, whatever other attempts have reported.
"""

from __future__ import annotations

from raftkv.base.cluster_id import WRONG_CLUSTER_STATUS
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

# After this many rounds, a call gives up if its endpoints are wrong, or if no server accepts its request.
_MAX_REJECTED_ROUNDS = 4

# After these statuses, another node may succeed, or the same node later.
_RETRYABLE_STATUSES = frozenset({WRONG_CLUSTER_STATUS, 408, 429, 502, 503, 504})

# Errors with these statuses are results of the state machine.
_RESULT_STATUSES = frozenset({404, 409, 410, 412, 422})

# These errors have a retryable status, but every node would return them.
_CLUSTER_WIDE_ERRORS = (TooManyIdempotencyKeys, TooManyLeases, TooManyLogins, NoSuccessor)
_UNAVAILABLE_ERRORS = (Unreachable, NoQuorum, TimedOut, ShuttingDown, WrongCluster)


class FailureTracker:
    """The errors of one call. Each goes to ``record_outcome``, and then to ``record_or_raise`` unless it has a remedy.

    In all methods, ``running`` is the number of the call's attempts that haven't ended.
    """

    def __init__(self, request: Request) -> None:
        self._request = request
        # This is the last error after which the write may have been applied.
        self._unknown_outcome_error: RaftkvError | None = None
        # An error that a node has sent is kept, because it says more than that the last node is unreachable.
        self._best_response_error: RaftkvError | None = None
        # This says why each endpoint has failed.
        self._reasons = ""
        # These endpoints belong to other clusters.
        self._other_clusters: set[str] = set()
        # At these endpoints, another server has answered with a status that doesn't suggest a retry.
        self._non_node_statuses: dict[str, int] = {}

    def record_outcome(self, error: RaftkvError) -> RaftkvError:
        """Returns an attempt's error as a program may see it. Raises it if the write was applied."""
        if error.outcome == Outcome.APPLIED:
            raise error
        if isinstance(error, StaleConnection):
            # Programs only get to see the public class.
            error = Unreachable(error.detail, outcome=error.outcome)
        if self._request.method == "GET":
            # A read changes nothing, whatever a proxy has answered.
            error.outcome = Outcome.NOT_APPLIED
        elif error.outcome == Outcome.UNKNOWN:
            self._unknown_outcome_error = error
        return error

    def record_or_raise(
        self, endpoint: str, error: RaftkvError, endpoints: EndpointPool, running: int
    ) -> None:
        """Records the error at one of the ``endpoints``. Raises the call's error if no retry can succeed."""
        if isinstance(error, InvalidResponse):
            if error.status < RaftkvError.status and error.status not in _RETRYABLE_STATUSES:
                self._non_node_statuses[endpoint] = error.status
        elif is_from_other_cluster(error):
            self._other_clusters.add(endpoint)
            if self._other_clusters.issuperset(endpoints.all):
                if self.may_be_applied(running):
                    error.outcome = Outcome.UNKNOWN
                raise self._unknown_outcome_error or error
        elif _is_cluster_wide(error):
            if self.may_be_applied(running) and not _holds_for_all_attempts(error, self._request):
                error.outcome = Outcome.UNKNOWN
            raise error
        if _rank_error(error) >= (
            1 if self._best_response_error is None else _rank_error(self._best_response_error)
        ):
            self._best_response_error = error

    def record_reasons(self, endpoints: EndpointPool, *, is_late_and_short: bool) -> None:
        """Keeps the reasons why the endpoints have failed, for the error if no node answers."""
        # A late and short attempt may just have had no time, so it doesn't replace the earlier reasons.
        if not (is_late_and_short and self._reasons):
            self._reasons = endpoints.failure_summary

    def may_be_applied(self, running: int) -> bool:
        return self._unknown_outcome_error is not None or (self._request.method != "GET" and running > 0)

    @property
    def is_unapplied_write(self) -> bool:
        """Whether the call is a write, and none of its failed attempts can have applied it."""
        return self._request.method != "GET" and self._unknown_outcome_error is None

    def should_give_up(self, endpoints: EndpointPool, tried: int) -> bool:
        """Whether ``tried`` attempts show that the endpoints are wrong, or that none accepts the request."""
        if self._request.waits_for_startup or tried < _MAX_REJECTED_ROUNDS * len(endpoints):
            return False
        is_unfit = all(
            self._non_node_statuses.get(each) in INVALID_REQUEST_STATUSES for each in endpoints.all
        )
        return (is_unfit and not self._request.wait_s) or endpoints.is_misconfigured(self._non_node_statuses)

    def build_final_error(self) -> RaftkvError:
        """Returns the error of a call whose attempts have all failed."""
        unknown = self._unknown_outcome_error
        answered = self._best_response_error
        if (
            isinstance(unknown, InvalidResponse)
            and answered is not None
            and not isinstance(answered, InvalidResponse)
        ):
            unknown.detail += f". A node has answered: {answered.detail}"
        return unknown or answered or Unreachable(self._reasons)


def is_from_other_cluster(error: RaftkvError) -> bool:
    return error.status == WRONG_CLUSTER_STATUS and not isinstance(error, InvalidResponse | Unreachable)


def is_unavailable(error: RaftkvError) -> bool:
    """Whether the cluster has not answered the request. A failed health check has no class of its own."""
    return isinstance(error, _UNAVAILABLE_ERRORS) or error.code == InvalidResponse.code


def _is_cluster_wide(error: RaftkvError) -> bool:
    if isinstance(error, Unreachable):
        return False
    return error.status not in _RETRYABLE_STATUSES or isinstance(error, _CLUSTER_WIDE_ERRORS)


def _rank_error(error: RaftkvError) -> int:
    """How much an error says: that of a node says most, then that of another server, then no response."""
    if isinstance(error, Unreachable):
        return 0
    return 1 if isinstance(error, InvalidResponse | WrongCluster) else 2


def _holds_for_all_attempts(error: RaftkvError, request: Request) -> bool:
    """Whether the error shows that no other attempt has succeeded, either.

    That is so for a result of the state machine that is recorded for the idempotency key. Other errors depend
    on the node's limits or release, or on the moment. A request for a lock finds the entry of an earlier one.
    """
    if request.idempotency_key is None:
        return isinstance(error, LockHeld | NoSuchLease)
    is_result = error.status in _RESULT_STATUSES and not isinstance(error, NotFound | IdempotencyKeyReleased)
    if isinstance(error, TooManyLeases):
        return "reserved_leases" not in error.extra
    return is_result or isinstance(error, WorkBudgetExceeded)
