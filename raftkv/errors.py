"""Typed errors. Each has the outcome of the operation, and its representation over HTTP.

There are three outcomes: the operation was applied, it surely wasn't (``not_applied``), or it is ``unknown``
whether it was or will be.
"""

from __future__ import annotations

from enum import StrEnum


class Outcome(StrEnum):
    APPLIED = "applied"
    NOT_APPLIED = "not_applied"
    UNKNOWN = "unknown"


class RaftkvError(Exception):
    """An error for a client. The class determines ``code``, ``status`` and the one-line ``title``."""

    status = 500
    code = "internal"
    title = "Internal error"

    def __init__(
        self,
        detail: str,
        *,
        outcome: Outcome = Outcome.NOT_APPLIED,
        leader: str | None = None,
        retry_after_ms: int | None = None,
        extra: dict[str, object] | None = None,
        headers: dict[str, str] | None = None,
    ) -> None:
        """``extra`` and ``headers`` are added to the HTTP response."""
        super().__init__(detail)
        self.detail = detail
        self.outcome = outcome
        self.leader = leader
        self.retry_after_ms = retry_after_ms
        self.extra = extra or {}
        self.headers = headers or {}
        self.result: object = None  # the state machine's, if it rejected the command

    def __str__(self) -> str:
        return self.detail  # NB: callers add to it


class BadRequest(RaftkvError):
    status, code, title = 400, "bad_request", "Bad request"


class CrossShard(RaftkvError):
    """See docs/operations/sharding.md."""

    status, code, title = 400, "cross_shard", "Keys are in different shards"


class Unauthenticated(RaftkvError):
    """The request has no valid credentials."""

    status, code, title = 401, "unauthenticated", "Not authenticated"


class PermissionDenied(RaftkvError):
    """``extra["permission"]`` is what the user's roles lack."""

    status, code, title = 403, "permission_denied", "Permission denied"


class CrossSite(RaftkvError):
    """A browser sent the request on behalf of another site's page."""

    status, code, title = 403, "cross_site", "Requests from other sites are rejected"


class UnknownHost(RaftkvError):
    """The request's ``Host`` may be another site's name for this node (DNS rebinding)."""

    status, code, title = 403, "unknown_host", "Unknown host name"


class KeyNotFound(RaftkvError):
    status, code, title = 404, "key_not_found", "No such key"


class NotFound(RaftkvError):
    status, code, title = 404, "not_found", "No such resource"


class MethodNotAllowed(RaftkvError):
    status, code, title = 405, "method_not_allowed", "Method not allowed"


class FutureRevision(RaftkvError):
    status, code, title = 400, "future_revision", "Revision doesn't exist yet"


class RequestTimeout(RaftkvError):
    """The client did not send its whole request in time."""

    status, code, title = 408, "request_timeout", "Request was not received in time"


class NotANumber(RaftkvError):
    status, code, title = 409, "not_a_number", "Value is not a number"


class NumberTooLarge(RaftkvError):
    status, code, title = 409, "number_too_large", "Number is too large"


class RevisionCompacted(RaftkvError):
    status, code, title = 410, "compacted", "Revision is compacted"


class ConditionFailed(RaftkvError):
    status, code, title = 412, "condition_failed", "Condition failed"


class TooLarge(RaftkvError):
    status, code, title = 413, "too_large", "Too large"


class TooCostly(RaftkvError):
    """The request would take every node too long. See docs/guide/transactions.md for the limits."""

    status, code, title = 413, "too_costly", "Too much work for one request"


class UriTooLong(RaftkvError):
    status, code, title = 414, "uri_too_long", "Request line too long"


class UnsupportedMediaType(RaftkvError):
    status, code, title = 415, "unsupported_media_type", "Unsupported media type or encoding"


class WrongCluster(RaftkvError):
    """``extra``: the ``cluster_id`` of the node that was asked, and its ``previous_cluster_ids``."""

    status, code, title = 421, "wrong_cluster", "This node belongs to another cluster"


class TokenReused(RaftkvError):
    status, code, title = 422, "token_reused", "Idempotency key was used for another request"


class KeyReleased(RaftkvError):
    """A delayed copy of a request that its client has already completed or given up."""

    status, code, title = 409, "key_released", "Request is already completed"


class TooManyKeys(RaftkvError):
    """Idempotency keys are never forgotten early, so new ones are rejected when there is no room."""

    status, code, title = 429, "too_many_idempotency_keys", "Too many idempotency keys"


class TooManyLeases(RaftkvError):
    status, code, title = 429, "too_many_leases", "Too many leases"


class TooManyRequests(RaftkvError):
    status, code, title = 429, "too_many_requests", "Too many pending requests"


class UserLimit(RaftkvError):
    """The user has used up its requests per second, connections or watches on this node."""

    status, code, title = 429, "user_limit", "Limit of the user reached"


class TooManyLogins(RaftkvError):
    status, code, title = 429, "too_many_logins", "Too many failed or pending logins"


class NoQuorum(RaftkvError):
    """There was no leader before the deadline."""

    status, code, title = 503, "no_quorum", "No quorum"


class ShardMoved(RaftkvError):
    """Another group has the shard, or is about to. ``shard``: which one, if that is known."""

    status, code, title = 503, "moved", "Shard is moving to another group"
    shard: int | None = None


class NotInStore(RaftkvError):
    """``extra["group_status"]``: the node's group is waiting, removed or replaced. See
    docs/operations/sharding.md.
    """

    status, code, title = 503, "not_in_store", "Group is not a member of the store"


class TooStale(RaftkvError):
    status, code, title = 503, "too_stale", "Data may be older than requested"


class NotReached(RaftkvError):
    status, code, title = 503, "revision_not_reached", "Revision is not applied on this node yet"


class NoSuccessor(RaftkvError):
    status, code, title = 503, "no_successor", "No eligible transfer target"


class ChangeRefused(RaftkvError):
    status, code, title = 409, "change_refused", "Membership change rejected"


class WrongStep(RaftkvError):
    """Of a move of a shard: it was late, or came twice."""

    status, code, title = 409, "wrong_step", "Step of a move isn't possible"


class Importing(RaftkvError):
    """During an import from etcd, a cluster accepts no writes. Or the import itself isn't possible."""

    status, code, title = 409, "importing", "Conflict with an import from etcd"


class NoSuchLease(RaftkvError):
    """The lease never existed, or has expired and its keys are deleted."""

    status, code, title = 404, "no_such_lease", "No such lease"


class LeaseExists(RaftkvError):
    status, code, title = 409, "lease_exists", "Lease already exists"


class LockHeld(RaftkvError):
    """``extra["holder"]`` has the holder's lease, fencing token and value."""

    status, code, title = 409, "lock_held", "Already held"


class NotHolder(RaftkvError):
    status, code, title = 409, "not_holder", "Not held with this lease"


class UpgradeUnfinished(RaftkvError):
    status, code, title = 503, "upgrade_unfinished", "Not all members support this yet"


class Overloaded(RaftkvError):
    """There are too many connections, or too little memory for them."""

    status, code, title = 503, "overloaded", "Node is overloaded"


class SnapshotFailed(RaftkvError):
    status, code, title = 503, "snapshot_failed", "Snapshot failed"


class ShuttingDown(RaftkvError):
    status, code, title = 503, "shutting_down", "Node is stopping"


class TimedOut(RaftkvError):
    """There is a leader, but the request wasn't completed before its deadline."""

    status, code, title = 504, "timeout", "Timeout"


class QuotaExceeded(RaftkvError):
    status, code, title = 507, "quota_exceeded", "Quota exceeded"


class DiskFull(RaftkvError):
    """No majority of the members has disk space. Deletes still work, and free space."""

    status, code, title = 507, "disk_full", "Disks are nearly full"


class NotInstalled(ImportError):
    """A part of raftkv needs an extra, or another platform. The message says what to do."""


class StartError(Exception):
    """The node can't start or continue. The message is one line with the reason and what to do.

    ``exit_code`` follows sysexits: 65 damaged data, 70 broken invariant, 73 data directory unusable, 74 disk
    failed, 78 configuration.
    """

    def __init__(self, message: str, exit_code: int) -> None:
        super().__init__(message)
        self.exit_code = exit_code


def one_line(error: object, max_chars: int | None = None) -> str:
    """The text of ``error`` without line breaks, or the name of its class if it has none."""
    return " ".join(str(error).split())[:max_chars] or type(error).__name__
