"""Typed errors. Each has the outcome of the operation, and its representation over HTTP.

There are three outcomes: the operation was applied, it surely wasn't (``not_applied``), or it is ``unknown``
whether it was or will be.
"""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING

from raftkv.deprecations import make_alias_getattr


class Outcome(StrEnum):
    """Whether an operation that raised an error has changed the store.

    Attributes:
        APPLIED: It was applied, and only its result or a member's confirmation is missing. Don't repeat it,
            except with the same idempotency key.
        NOT_APPLIED: It wasn't applied and never will be, so it is safe to repeat it.
        UNKNOWN: It may have been applied, or may still be. Repeat it with the same idempotency key, or only
            if applying it twice does no harm.
    """

    APPLIED = "applied"
    NOT_APPLIED = "not_applied"
    UNKNOWN = "unknown"


class RaftkvError(Exception):
    """The base class of all errors of requests.

    Attributes:
        status: The HTTP status of this class of errors.
        code: The name of this class of errors in the REST API, such as ``no_quorum``.
        title: A short description of this class of errors.
        detail: The message, which says what has failed and why.
        outcome: Whether the operation may have been applied.
        leader: The id of the leader, if the node has named one.
        retry_after_ms: How long the node suggests waiting before a retry, in milliseconds, or None.
        extra: Further fields of the error, which some subclasses describe.
    """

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
        """Create an error, for example in a test's fake of a client.

        Args:
            detail: The message.
            outcome: Whether the operation may have been applied.
            leader: The id of the leader, if it is known.
            retry_after_ms: How long to wait before a retry, in milliseconds.
            extra: Further fields for the body of the HTTP response.
            headers: Further headers for the HTTP response.
        """
        super().__init__(detail)
        self.detail = detail
        self.outcome = outcome
        self.leader = leader
        self.retry_after_ms = retry_after_ms
        self.extra = extra or {}
        self.headers = headers or {}
        # This is the state machine's result, if it has rejected the command.
        self.result: object = None

    def __str__(self) -> str:
        # Callers may add to ``detail`` after the error was created.
        return self.detail


class BadRequest(RaftkvError):
    """The request is invalid, or a custom state machine has rejected the command."""

    status = 400
    code = "bad_request"
    title = "Bad request"


class CrossShard(RaftkvError):
    """The store is sharded, and the request needs keys of several shards at once.

    Give the keys the same ``{tag}``, as described in docs/operations/sharding.md.
    """

    status = 400
    code = "cross_shard"
    title = "Keys are in different shards"


class Unauthenticated(RaftkvError):
    """The request has no valid credentials."""

    status = 401
    code = "unauthenticated"
    title = "Not authenticated"


class PermissionDenied(RaftkvError):
    """The user's roles don't allow the request. ``extra["permission"]`` is the permission that is missing."""

    status = 403
    code = "permission_denied"
    title = "Permission denied"


class CrossSite(RaftkvError):
    """A browser sent the request on behalf of another site's page."""

    status = 403
    code = "cross_site"
    title = "Requests from other sites are rejected"


class UnknownHost(RaftkvError):
    """The request's ``Host`` may be another site's name for this node (DNS rebinding)."""

    status = 403
    code = "unknown_host"
    title = "Unknown host name"


class KeyNotFound(RaftkvError):
    """The key doesn't exist. The clients' ``get`` returns None instead of raising this."""

    status = 404
    code = "key_not_found"
    title = "No such key"


class NotFound(RaftkvError):
    """The path, or the user, role, member or group that the request names, doesn't exist."""

    status = 404
    code = "not_found"
    title = "No such resource"


class MethodNotAllowed(RaftkvError):
    """The path doesn't support this HTTP method."""

    status = 405
    code = "method_not_allowed"
    title = "Method not allowed"


class FutureRevision(RaftkvError):
    """The request names a revision that the store hasn't reached yet."""

    status = 400
    code = "future_revision"
    title = "Revision doesn't exist yet"


class RequestTimeout(RaftkvError):
    """The client did not send its whole request in time."""

    status = 408
    code = "request_timeout"
    title = "Request was not received in time"


class NotANumber(RaftkvError):
    """The key can't be incremented, because its value isn't a decimal integer."""

    status = 409
    code = "not_a_number"
    title = "Value is not a number"


class NumberTooLarge(RaftkvError):
    """The result of an increment doesn't fit into a signed integer of 64 bits."""

    status = 409
    code = "number_too_large"
    title = "Number is too large"


class RevisionCompacted(RaftkvError):
    """The revision is no longer kept. ``extra["oldest"]``, if present, is the oldest one that can be read."""

    status = 410
    code = "compacted"
    title = "Revision is compacted"


class ConditionFailed(RaftkvError):
    """The condition of a put or delete doesn't hold, so nothing was changed.

    ``extra["mod_revision"]`` is the revision of the key's last write, or 0 if the key doesn't exist.
    """

    status = 412
    code = "condition_failed"
    title = "Condition failed"


class TooLarge(RaftkvError):
    """A key, a value, the request or its response is larger than the node allows."""

    status = 413
    code = "too_large"
    title = "Too large"


class WorkBudgetExceeded(RaftkvError):
    """The request would take every node too long. See docs/guide/transactions.md for the limits."""

    status = 413
    code = "too_costly"
    title = "Too much work for one request"


class UnsupportedMediaType(RaftkvError):
    """The node doesn't support the format or the compression of the request's body."""

    status = 415
    code = "unsupported_media_type"
    title = "Unsupported media type or encoding"


class WrongCluster(RaftkvError):
    """The node belongs to another cluster than the one that the client has used so far.

    ``extra`` has the node's ``cluster_id``, and its ``previous_cluster_ids``: the clusters that it was
    restored from or has replaced.
    """

    status = 421
    code = "wrong_cluster"
    title = "This node belongs to another cluster"


class IdempotencyKeyReused(RaftkvError):
    """The idempotency key was already used for a different request. This request wasn't applied."""

    status = 422
    code = "token_reused"
    title = "Idempotency key was used for another request"


class IdempotencyKeyReleased(RaftkvError):
    """The request is a delayed copy of one that its client has already completed or given up."""

    status = 409
    code = "key_released"
    title = "Request is already completed"


class TooManyIdempotencyKeys(RaftkvError):
    """Idempotency keys are never forgotten early, so new ones are rejected when there is no room."""

    status = 429
    code = "too_many_idempotency_keys"
    title = "Too many idempotency keys"


class TooManyLeases(RaftkvError):
    """The cluster, or the user, has the maximum number of leases. Each key with a TTL counts as one."""

    status = 429
    code = "too_many_leases"
    title = "Too many leases"


class TooManyRequests(RaftkvError):
    """The node has too many pending requests or watches. Try again later."""

    status = 429
    code = "too_many_requests"
    title = "Too many pending requests"


class UserLimitExceeded(RaftkvError):
    """The user has used up its requests per second, connections or watches on this node."""

    status = 429
    code = "user_limit"
    title = "Limit of the user reached"


class TooManyLogins(RaftkvError):
    """Too many logins with a password have failed or are pending. Try again later, or use a token."""

    status = 429
    code = "too_many_logins"
    title = "Too many failed or pending logins"


class NoQuorum(RaftkvError):
    """There was no leader with a majority of the nodes before the deadline."""

    status = 503
    code = "no_quorum"
    title = "No quorum"


class ShardMoved(RaftkvError):
    """Another group has the shard, or is about to get it. The clients retry this until their timeout.

    Attributes:
        shard: The number of the shard, or None if it isn't known.
    """

    status = 503
    code = "moved"
    title = "Shard is moving to another group"
    shard: int | None = None


class GroupNotInStore(RaftkvError):
    """The node's group doesn't serve the sharded store. See docs/operations/sharding.md.

    ``extra["group_status"]`` says whether the group is waiting, removed or replaced.
    """

    status = 503
    code = "not_in_store"
    title = "Group is not a member of the store"


class TooStale(RaftkvError):
    """The node can't confirm that its data is as recent as ``max_staleness`` requires."""

    status = 503
    code = "too_stale"
    title = "Data may be older than requested"


class RevisionNotReached(RaftkvError):
    """The node didn't reach ``min_revision`` before the deadline."""

    status = 503
    code = "revision_not_reached"
    title = "Revision is not applied on this node yet"


class NoSuccessor(RaftkvError):
    """Leadership can't be transferred, because no suitable member is reachable and up to date."""

    status = 503
    code = "no_successor"
    title = "No eligible transfer target"


class ChangeRefused(RaftkvError):
    """A change of the members or groups is unsafe or impossible now. The message says why."""

    status = 409
    code = "change_refused"
    title = "Membership change rejected"


class InvalidMoveStep(RaftkvError):
    """A step of a shard's move came too late, or twice."""

    status = 409
    code = "wrong_step"
    title = "Step of a move isn't possible"


class ImportConflict(RaftkvError):
    """The cluster accepts no writes during an import from etcd, or the import itself isn't possible."""

    status = 409
    code = "importing"
    title = "Conflict with an import from etcd"


class NoSuchLease(RaftkvError):
    """The lease never existed, or has expired and its keys are deleted."""

    status = 404
    code = "no_such_lease"
    title = "No such lease"


class LeaseExists(RaftkvError):
    """A lease with the requested id exists already."""

    status = 409
    code = "lease_exists"
    title = "Lease already exists"


class LockHeld(RaftkvError):
    """Another client holds the lock. ``extra["holder"]`` has its lease, fencing token and value."""

    status = 409
    code = "lock_held"
    title = "Already held"


class NotHolder(RaftkvError):
    """The request is only allowed for the holder of a lock or the leader of an election."""

    status = 409
    code = "not_holder"
    title = "Not held with this lease"


class LeaseLost(RaftkvError):
    """A lease has ended or may have ended, so the keys that are attached to it may be deleted."""

    code = "lease_lost"
    title = "The lease has ended"


class JobLost(LeaseLost):
    """A delivery of a job has ended. Another worker may have the job by now."""

    status = 409
    code = "job_lost"
    title = "The job is lost"


class NoSuchJob(RaftkvError):
    """A queue has no job and no dead letter with this id."""

    status = 404
    code = "no_such_job"
    title = "No such job"


class UpgradeUnfinished(RaftkvError):
    """The request needs a feature that not all members support yet. Finish the upgrade first."""

    status = 503
    code = "upgrade_unfinished"
    title = "Not all members support this yet"


class Overloaded(RaftkvError):
    """There are too many connections, or there is too little memory for the requests in progress."""

    status = 503
    code = "overloaded"
    title = "Node is overloaded"


class SnapshotFailed(RaftkvError):
    """The node couldn't write a snapshot. The message says why."""

    status = 503
    code = "snapshot_failed"
    title = "Snapshot failed"


class ShuttingDown(RaftkvError):
    """The node is stopping. The clients retry this at another node."""

    status = 503
    code = "shutting_down"
    title = "Node is stopping"


class TimedOut(RaftkvError):
    """There is a leader, but the request wasn't completed before its deadline."""

    status = 504
    code = "timeout"
    title = "Timeout"


class NotReplicated(RaftkvError):
    """A write with ``replicated="all"`` was applied, but not every member has confirmed it in time.

    ``extra["members"]`` lists those members, and ``extra["revision"]`` is the revision of the write. In a
    sharded store, ``extra["groups"]`` lists the groups that lack a confirmation.
    """

    status = 504
    code = "not_replicated"
    title = "Applied, but not confirmed by all members"


class QuotaExceeded(RaftkvError):
    """The write would make the store larger than its quota. Deletes still work."""

    status = 507
    code = "quota_exceeded"
    title = "Quota exceeded"


class DiskFull(RaftkvError):
    """No majority of the members has disk space. Deletes still work, and free space."""

    status = 507
    code = "disk_full"
    title = "Disks are nearly full"


class NotInstalled(ImportError):
    """A part of raftkv needs an extra, or another platform. The message says what to do."""


def format_install_hint(extra: str) -> str:
    """Return the sentence that says how to install an extra. No package index has raftkv."""
    return f"In a checkout of raftkv, run: pip install '.[{extra}]'"


class FatalNodeError(Exception):
    """The node can't start or continue. The message is one line with the reason and what to do."""

    def __init__(self, message: str, exit_code: int) -> None:
        """Create the error.

        Args:
            message: The reason, and what to do.
            exit_code: The exit status of ``raftkv serve``, as in sysexits: 65 for damaged data, 70 for a
                broken invariant, 73 for an unusable data directory, 74 for a failed disk, and 78 for the
                configuration.
        """
        super().__init__(message)
        self.exit_code = exit_code


def format_one_line(error: object, max_chars: int | None = None) -> str:
    """The text of ``error`` without line breaks, or the name of its class if it has none."""
    return " ".join(str(error).split())[:max_chars] or type(error).__name__


# Hidden from type checkers, which would otherwise accept any name in this module.
if not TYPE_CHECKING:
    __getattr__ = make_alias_getattr(__name__)
