"""The errors that clients raise: the server's classes (``raftkv.errors``), found by their ``code``, and some
that only clients have. ``outcome`` says whether the request was applied.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from raftkv.deprecations import make_alias_getattr
from raftkv.errors import LeaseLost, Outcome, RaftkvError, TooManyRequests, WrongCluster

_STANDARD_FIELDS = frozenset(
    {"type", "title", "status", "detail", "code", "outcome", "leader", "retry_after_ms"}
)


UNKNOWN_OUTCOME_MESSAGE = "The write may have happened, or may still happen"
"""Part of the error message if the outcome is unknown."""

INVALID_REQUEST_STATUSES = frozenset({400, 413, 414, 431})
"""With these statuses, a server says that a request is malformed or too large."""

# By their definitions (RFC 9110 and 6585), these statuses turn a request away before it is passed on.
_NOT_FORWARDED_STATUSES = INVALID_REQUEST_STATUSES | {401, 407, 408, 429}


class Unreachable(RaftkvError):
    """No node responded in time. ``outcome`` says whether a node may have received the request."""

    code = "unreachable"
    title = "No node answered"


class StaleConnection(Unreachable):
    """A connection that had been idle was closed without a response, so the node is probably fine."""


class InvalidResponse(RaftkvError):
    """The response isn't from a raftkv node, or from a version that this client doesn't know."""

    code = "bad_answer"
    title = "Not a response of a raftkv node"


class LockLost(LeaseLost):
    """A lock or a leadership isn't held, or no longer. Another client may hold it by now."""

    code = "lock_lost"
    title = "The lock is lost"


class DuplicateJob(RaftkvError):
    """A job wasn't added, because a job with its id waits or runs. Nothing was changed."""

    status = 409
    code = "duplicate_job"
    title = "The job exists already"


class BarrierBroken(RaftkvError):
    """A party of a barrier has died, failed or run out of time, so no one has passed the round."""

    status = 409
    code = "barrier_broken"
    title = "The barrier is broken"


class RateLimited(RaftkvError):
    """A rate limiter had no permit in time.

    Its ``retry_after_ms`` says when the next permit is due.
    """

    status = 429
    code = "rate_limited"
    title = "No permit"


class ResultsNotKept(RaftkvError):
    """The operations were applied, but their results are lost.

    The first response didn't arrive, and the results were too large to be kept for the retry. ``extra`` has
    the ``revision`` and, for a transaction, whether it ``succeeded``.
    """

    code = "results_not_kept"
    title = "Done, but the results are lost"


def parse_problem_details(document: Mapping[str, Any], status: int, sender: str) -> RaftkvError:
    """Returns the error that a problem document (RFC 9457) describes. The document may be incomplete."""
    code = str(document.get("code", ""))
    made = _error_classes_by_code().get(code, RaftkvError)
    detail = document.get("detail") or document.get("title")
    fallback = f"{sender} answered with HTTP status {status}"
    leader = document.get("leader")
    retry_after_ms = document.get("retry_after_ms")
    # Some responses have no outcome, such as those of health checks and of etcd's API.
    default = Outcome.UNKNOWN if status >= 500 else Outcome.NOT_APPLIED
    outcome = document.get("outcome", default)
    error = made(
        # The end of a range of keys often has a null byte, which would make a log file binary.
        str(detail or fallback).replace("\0", r"\x00"),
        outcome=Outcome(outcome) if outcome in tuple(Outcome) else Outcome.UNKNOWN,
        leader=leader if isinstance(leader, str) else None,
        retry_after_ms=retry_after_ms if isinstance(retry_after_ms, int) else None,
        extra={name: value for name, value in document.items() if name not in _STANDARD_FIELDS},
    )
    if made is RaftkvError:
        error.status, error.code = status, code or "bad_answer"
    return error


def make_non_node_error(endpoint: str, status: int) -> InvalidResponse:
    """Returns the error for a response that isn't from a node.

    A proxy may have passed the request on, and then replaced the node's response or asked another server. So
    even after a 403 or a 404, the outcome is unknown.
    """
    advice = (
        "That may not be a raftkv node: check that the URL leads to the client port of a raftkv node, and "
        "that any proxy passes on the Raftkv- headers"
    )
    if status in (502, 503, 504):
        advice = "A proxy may have answered for it: check that the proxy reaches the nodes, and its timeouts"
    elif status == 400:
        advice = f"A key or a header may be far too long. {advice}"
    elif status in INVALID_REQUEST_STATUSES:
        advice = "The request may be too large for a proxy: check the proxy's limits"
    elif 300 <= status < 400:
        advice = (
            "The client follows no redirects: use the URL that the proxy redirects to, often with https://"
        )
    elif status in (401, 403):
        advice = "A proxy may have refused it: check its access rules, and that it passes on Raftkv- headers"
    elif status == 407:
        advice = "A proxy wants credentials: add them to its URL in HTTP_PROXY, or add the node to NO_PROXY"
    outcome = Outcome.NOT_APPLIED if status in _NOT_FORWARDED_STATUSES else Outcome.UNKNOWN
    error = InvalidResponse(f"{endpoint} answered with HTTP status {status}. {advice}", outcome=outcome)
    error.status = status
    return error


def make_wrong_cluster_error(endpoint: str, known: str, error: RaftkvError) -> RaftkvError:
    """Returns the error for a request that reached a node outside of the cluster ``known``."""
    theirs = error.extra.get("cluster_id", "another")
    return WrongCluster(
        f"{endpoint} belongs to cluster {theirs}, but this client works with cluster {known}. If that was "
        "created anew or restored again on purpose, make a new client; otherwise correct the endpoints",
        extra=error.extra,
    )


def _error_classes_by_code() -> dict[str, type[RaftkvError]]:
    found: dict[str, type[RaftkvError]] = {}
    waiting = RaftkvError.__subclasses__()
    while waiting:
        each = waiting.pop()
        found.setdefault(each.code, each)
        waiting += each.__subclasses__()
    return found


def is_outage(error: RaftkvError) -> bool:
    """Whether the same request may succeed later: the cluster is unavailable or overloaded, or another server
    has answered.
    """
    return error.status >= TooManyRequests.status or isinstance(error, InvalidResponse)


# Hidden from type checkers, which would otherwise accept any name in this module.
if not TYPE_CHECKING:
    __getattr__ = make_alias_getattr(__name__)
