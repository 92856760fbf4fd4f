"""The exception classes shared by the server and the clients.

Each ``RaftkvError`` defines its HTTP representation (status, code and title), and carries an ``Outcome``: the
operation was ``applied``, was definitely ``not_applied``, or it is ``unknown`` whether it was or will be
applied. Codes are part of the REST API, so a code stays the same when its class is renamed.

A *group* is one of the clusters that make up a sharded store. A *revision* is a number that counts the
changes of the store.
"""

from enum import StrEnum
lazy from base64 import b64decode


class Outcome(StrEnum):
    """Whether an operation that raised an error has changed the store.

    Attributes:
        APPLIED: The operation was applied; only its result or a member's confirmation is missing. Don't
            retry, except with the same idempotency key.
        NOT_APPLIED: The operation wasn't applied and never will be, so it is safe to retry.
        UNKNOWN: The operation may have been applied, or may still be. Retry only with the same idempotency
            key, or if applying it twice is harmless.
    """

    APPLIED = "applied"
    NOT_APPLIED = "not_applied"
    UNKNOWN = "unknown"


class RaftkvError(Exception):
    """The base class of all request errors.

    Attributes:
        status: The HTTP status code.
        code: The error code in the REST API, such as ``no_quorum``.
        title: A short description of the error type.
        detail: The message, which says what failed and why.
        outcome: Whether the operation may have been applied.
        leader: The leader's id, if the node reported it.
        retry_after_ms: How long the node suggests waiting before a retry, in milliseconds, or None.
        extra: Additional fields, documented by the subclasses that use them.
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
        """Create an error, for example to raise from a fake client in a test.

        Args:
            detail: The message.
            outcome: Whether the operation may have been applied.
            leader: The id of the leader, if it is known.
            retry_after_ms: How long to wait before a retry, in milliseconds.
            extra: Additional fields for the HTTP response body.
            headers: Additional HTTP response headers.
        """
        super().__init__(detail)
        self.detail = detail
        self.outcome = outcome
        self.leader = leader
        self.retry_after_ms = retry_after_ms
        self.extra = extra or {}
        self.headers = headers or {}
        # The state machine's result, if ``rejection_to_error`` created this error from it.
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
    """The store is sharded, and the request's keys span several shards.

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
    """The user's roles don't allow the request. ``extra["permission"]``, if present, says what is missing."""

    status = 403
    code = "permission_denied"
    title = "Permission denied"


class CrossSite(RaftkvError):
    """A browser sent a cross-origin request from an origin that isn't allowed."""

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
    """The requested path, user, role, member or group doesn't exist."""

    status = 404
    code = "not_found"
    title = "No such resource"


class MethodNotAllowed(RaftkvError):
    """The path doesn't support this HTTP method."""

    status = 405
    code = "method_not_allowed"
    title = "Method not allowed"


class FutureRevision(RaftkvError):
    """The store hasn't reached the requested revision yet."""

    status = 400
    code = "future_revision"
    title = "Revision doesn't exist yet"


class RequestTimeout(RaftkvError):
    """The client did not send its whole request in time."""

    status = 408
    code = "request_timeout"
    title = "Request was not received in time"


class NotANumber(RaftkvError):
    """A value can't be incremented or compared with an integer, because it isn't a decimal integer."""

    status = 409
    code = "not_a_number"
    title = "Value is not a number"


class NumberTooLarge(RaftkvError):
    """The result of an increment overflows a signed 64-bit integer."""

    status = 409
    code = "number_too_large"
    title = "Number is too large"


class OutOfBounds(RaftkvError):
    """An increment would take the counter below its ``min`` or above its ``max``, so nothing was changed."""

    status = 409
    code = "out_of_bounds"
    title = "Counter would be out of bounds"

    @property
    def key(self) -> str | None:
        """The counter's key. None if two such increments share their first 150 key bytes."""
        key = self.extra.get("key")
        if isinstance(encoded := self.extra.get("key_base64"), str):
            key = b64decode(encoded)
        if isinstance(key, bytes):
            return key.decode(errors="surrogateescape")
        return key if isinstance(key, str) else None


class RevisionCompacted(RaftkvError):
    """The revision was compacted. ``extra["oldest"]``, if present, is the oldest readable revision."""

    status = 410
    code = "compacted"
    title = "Revision is compacted"


class ConditionFailed(RaftkvError):
    """The condition of a write doesn't hold, so nothing was changed.

    For a put or delete, ``extra["mod_revision"]`` is the revision of the key's last write, or 0 if the key
    doesn't exist.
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
    """The request exceeds the work budget. See docs/guide/transactions.md for the limits."""

    status = 413
    code = "too_costly"
    title = "Too much work for one request"


class UnsupportedMediaType(RaftkvError):
    """The node doesn't support the request body's format or compression."""

    status = 415
    code = "unsupported_media_type"
    title = "Unsupported media type or encoding"


class WrongCluster(RaftkvError):
    """The node belongs to a different cluster than the client has used so far.

    If the node reported them, ``extra`` has its ``cluster_id``, and its ``previous_cluster_ids``: the
    clusters that it was restored from or has replaced.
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
    """The request is a delayed duplicate of one that the client already completed or abandoned."""

    status = 409
    code = "key_released"
    title = "Request is already completed"


class TooManyIdempotencyKeys(RaftkvError):
    """There is no capacity for a new idempotency key, and existing keys are never evicted early."""

    status = 429
    code = "too_many_idempotency_keys"
    title = "Too many idempotency keys"


class TooManyLeases(RaftkvError):
    """The cluster, or the user, has the maximum number of leases."""

    status = 429
    code = "too_many_leases"
    title = "Too many leases"


class TooManyRequests(RaftkvError):
    """The node has too many pending requests or watches. Try again later."""

    status = 429
    code = "too_many_requests"
    title = "Too many pending requests"


class UserLimitExceeded(RaftkvError):
    """The user has reached the request rate, connection or watch limit on this node."""

    status = 429
    code = "user_limit"
    title = "Limit of the user reached"


class TooManyLogins(RaftkvError):
    """Too many password logins have failed or are pending. Try again later, or use a token."""

    status = 429
    code = "too_many_logins"
    title = "Too many failed or pending logins"


class NoQuorum(RaftkvError):
    """There was no leader with a majority of the nodes before the deadline."""

    status = 503
    code = "no_quorum"
    title = "No quorum"


class ShardMoved(RaftkvError):
    """The shard has moved or is moving to another group. Clients retry until their timeout.

    Attributes:
        shard: The shard number, or None if unknown.
    """

    status = 503
    code = "moved"
    title = "Shard is moving to another group"
    shard: int | None = None


class GroupNotInStore(RaftkvError):
    """The node's Raft group doesn't serve the sharded store. See docs/operations/sharding.md.

    ``extra["group_status"]``, if present, says whether the group is waiting, removed or replaced.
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
    """A membership or group change is currently unsafe or impossible. The message says why."""

    status = 409
    code = "change_refused"
    title = "Membership change rejected"


class InvalidMoveStep(RaftkvError):
    """A step of a shard move is outdated or a duplicate."""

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


class NoTtl(RaftkvError):
    """The key can't be touched, because it is permanent and no TTL was given, or it belongs to a lease."""

    status = 409
    code = "no_ttl"
    title = "Key has no TTL of its own"


class LeaseExists(RaftkvError):
    """A lease with the requested id already exists."""

    status = 409
    code = "lease_exists"
    title = "Lease already exists"


class LockHeld(RaftkvError):
    """Another client holds the lock. ``extra["holder"]`` has its lease, fencing token and value, if known."""

    status = 409
    code = "lock_held"
    title = "Already held"


class NotHolder(RaftkvError):
    """Only the lock holder or the election leader may make this request."""

    status = 409
    code = "not_holder"
    title = "Not held with this lease"


class LeaseLost(RaftkvError):
    """A lease has, or may have, expired or been revoked, so its attached keys may be deleted."""

    code = "lease_lost"
    title = "The lease has ended"


class JobLost(LeaseLost):
    """The worker lost its claim, for example by lease expiry. Another worker may have claimed the job."""

    status = 409
    code = "job_lost"
    title = "The job is lost"


class NoSuchJob(RaftkvError):
    """The queue has no job or dead letter with this id."""

    status = 404
    code = "no_such_job"
    title = "No such job"


class UpgradeUnfinished(RaftkvError):
    """The request needs a feature that not all members support yet. Finish the upgrade first."""

    status = 503
    code = "upgrade_unfinished"
    title = "Not all members support this yet"


class Overloaded(RaftkvError):
    """The node has too many connections, or too little memory for its in-flight requests."""

    status = 503
    code = "overloaded"
    title = "Node is overloaded"


class SnapshotFailed(RaftkvError):
    """The node couldn't write a snapshot. The message says why."""

    status = 503
    code = "snapshot_failed"
    title = "Snapshot failed"


class ShuttingDown(RaftkvError):
    """The node is shutting down. Clients retry on another node."""

    status = 503
    code = "shutting_down"
    title = "Node is stopping"


class TimedOut(RaftkvError):
    """The request wasn't completed before its deadline. A missing leader usually causes ``NoQuorum``."""

    status = 504
    code = "timeout"
    title = "Timeout"


class NotReplicated(RaftkvError):
    """A write with ``replicated="all"`` was applied, but some members didn't confirm it in time.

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
    """Too few members have free disk space to form a majority. Deletes still work, and reclaim space."""

    status = 507
    code = "disk_full"
    title = "Disks are nearly full"


class NotInstalled(ImportError):
    """A feature needs an optional dependency, or another platform. The message says what to do."""


def format_install_hint(extra: str) -> str:
    """Return instructions for installing an extra from source, because raftkv isn't on a package index."""
    return f"In a checkout of raftkv, run: pip install '.[{extra}]'"


class FatalNodeError(Exception):
    """The node can't start or continue. The message is one line with the reason and what to do."""

    def __init__(self, message: str, exit_code: int) -> None:
        """Create the error.

        Args:
            message: The reason, and what to do.
            exit_code: The exit status of ``raftkv serve``, as in sysexits, such as 65 for corrupt data, 70
                for a broken invariant, 73 for an unusable data directory, 74 for a failed disk, or 78 for a
                configuration error.
        """
        super().__init__(message)
        self.exit_code = exit_code


def format_error_line(error: object, max_chars: int | None = None) -> str:
    """Return the error's message on a single line, or its class name if the message is empty."""
    return " ".join(str(error).split())[:max_chars] or type(error).__name__
