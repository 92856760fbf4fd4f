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
from raftkv.client.errors import UNFIT_STATUSES, BadAnswer, StaleConnection, Unreachable
from raftkv.client.http.endpoints import Endpoints
from raftkv.client.requests import Request
from raftkv.errors import (
    KeyReleased,
    LockHeld,
    NoQuorum,
    NoSuccessor,
    NoSuchLease,
    NotFound,
    Outcome,
    RaftkvError,
    ShuttingDown,
    TimedOut,
    TooCostly,
    TooManyKeys,
    TooManyLeases,
    TooManyLogins,
    WrongCluster,
)

# After this many rounds, a call gives up if its endpoints are wrong, or if no server accepts its request.
_MAX_REFUSED_ROUNDS = 4

# After these statuses, another node may succeed, or the same node later.
_RETRYABLE_STATUSES = frozenset({WRONG_CLUSTER_STATUS, 408, 429, 502, 503, 504})

# Errors with these statuses are results of the state machine.
_RESULT_STATUSES = frozenset({404, 409, 410, 412, 422})

# These errors have a retryable status, but every node would return them.
_CLUSTER_WIDE_ERRORS = (TooManyKeys, TooManyLeases, TooManyLogins, NoSuccessor)
_UNAVAILABLE = (Unreachable, NoQuorum, TimedOut, ShuttingDown, WrongCluster)


class Failures:
    """The errors of one call. Each goes to ``note_outcome``, and then to ``add`` unless it has a remedy.

    In all methods, ``running`` is the number of the call's attempts that haven't ended.
    """

    def __init__(self, request: Request) -> None:
        self._request = request
        # This is the last error after which the write may have been applied.
        self._unknown: RaftkvError | None = None
        # An error that a node has sent is kept, because it says more than that the last node is unreachable.
        self._answered: RaftkvError | None = None
        # This says why each endpoint has failed.
        self._reasons = ""
        # These endpoints belong to other clusters.
        self._other_clusters: set[str] = set()
        # At these endpoints, another server has answered with a status that doesn't suggest a retry.
        self._foreign: dict[str, int] = {}

    def note_outcome(self, error: RaftkvError) -> RaftkvError:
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
            self._unknown = error
        return error

    def add(self, endpoint: str, error: RaftkvError, endpoints: Endpoints, running: int) -> None:
        """Records the error at one of the ``endpoints``. Raises the call's error if no retry can succeed."""
        if isinstance(error, BadAnswer):
            if error.status < RaftkvError.status and error.status not in _RETRYABLE_STATUSES:
                self._foreign[endpoint] = error.status
        elif is_from_other_cluster(error):
            self._other_clusters.add(endpoint)
            if self._other_clusters.issuperset(endpoints.all):
                if self.may_be_applied(running):
                    error.outcome = Outcome.UNKNOWN
                raise self._unknown or error
        elif _is_same_at_all_nodes(error):
            if self.may_be_applied(running) and not _holds_for_all_attempts(error, self._request):
                error.outcome = Outcome.UNKNOWN
            raise error
        if _weight(error) >= (1 if self._answered is None else _weight(self._answered)):
            self._answered = error

    def note_reasons(self, endpoints: Endpoints, *, is_late_and_short: bool) -> None:
        """Keeps the reasons why the endpoints have failed, for the error if no node answers."""
        # A late and short attempt may just have had no time, so it doesn't replace the earlier reasons.
        if not (is_late_and_short and self._reasons):
            self._reasons = endpoints.failures

    def may_be_applied(self, running: int) -> bool:
        return self._unknown is not None or (self._request.method != "GET" and running > 0)

    @property
    def is_unapplied_write(self) -> bool:
        """Whether the call is a write, and none of its failed attempts can have applied it."""
        return self._request.method != "GET" and self._unknown is None

    def is_hopeless(self, endpoints: Endpoints, tried: int) -> bool:
        """Whether ``tried`` attempts show that the endpoints are wrong, or that none accepts the request."""
        if self._request.waits_for_start or tried < _MAX_REFUSED_ROUNDS * len(endpoints):
            return False
        is_unfit = all(self._foreign.get(each) in UNFIT_STATUSES for each in endpoints.all)
        return (is_unfit and not self._request.wait_s) or endpoints.are_wrong(self._foreign)

    def final_error(self) -> RaftkvError:
        """Returns the error of a call whose attempts have all failed."""
        unknown = self._unknown
        answered = self._answered
        if isinstance(unknown, BadAnswer) and answered is not None and not isinstance(answered, BadAnswer):
            unknown.detail += f". A node has answered: {answered.detail}"
        return unknown or answered or Unreachable(self._reasons)


def is_from_other_cluster(error: RaftkvError) -> bool:
    return error.status == WRONG_CLUSTER_STATUS and not isinstance(error, BadAnswer | Unreachable)


def is_unavailable(error: RaftkvError) -> bool:
    """Whether the cluster has not answered the request. A failed health check has no class of its own."""
    return isinstance(error, _UNAVAILABLE) or error.code == BadAnswer.code


def _is_same_at_all_nodes(error: RaftkvError) -> bool:
    if isinstance(error, Unreachable):
        return False
    return error.status not in _RETRYABLE_STATUSES or isinstance(error, _CLUSTER_WIDE_ERRORS)


def _weight(error: RaftkvError) -> int:
    """How much an error says: that of a node says most, then that of another server, then no response."""
    if isinstance(error, Unreachable):
        return 0
    return 1 if isinstance(error, BadAnswer | WrongCluster) else 2


def _holds_for_all_attempts(error: RaftkvError, request: Request) -> bool:
    """Whether the error shows that no other attempt has succeeded, either.

    That is so for a result of the state machine that is recorded for the idempotency key. Other errors depend
    on the node's limits or release, or on the moment. A request for a lock finds the entry of an earlier one.
    """
    if request.key is None:
        return isinstance(error, LockHeld | NoSuchLease)
    is_result = error.status in _RESULT_STATUSES and not isinstance(error, NotFound | KeyReleased)
    if isinstance(error, TooManyLeases):
        return "reserved_leases" not in error.extra
    return is_result or isinstance(error, TooCostly)
