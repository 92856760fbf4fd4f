"""Admission control: authentication and per-user limits for all APIs on the client port.

A request goes through these steps:

1. ``AdmissionController.admit`` authenticates the user and applies the user's limits. Each API only supplies
   its own ``RequestCredentials``. Permissions are checked by the database view that ``admit`` returns.
2. ``AdmissionController.acquire_request_slot`` limits the user's concurrent requests. The slot is held until
   ``release_request_slot``. etcd's API skips this step.
3. A ``RequestMemoryTracker`` counts the request's memory until ``release_all``.
4. ``RequestMetrics`` counts and times the request, and ``AuditLog`` writes its ``AuditRecord``.

For the messages of an admitted etcd stream, ``enforce_user_limits`` replaces the first step.

*Accounts* are the replicated users, roles and tokens. A node's copy may be stale, so admission sometimes has
to catch up with the log first. In a sharded store, accounts are changed in the home cluster, so the other
clusters may also have to catch up with that one.
"""

import asyncio
from collections.abc import Hashable
from typing import Protocol

from raftkv.database import Database
from raftkv.database.auth.usage import UsageLimiter, check_fair_share
from raftkv.database.authorized import AuthorizedDatabase
from raftkv.errors import NoQuorum, PermissionDenied, RaftkvError, TimedOut, Unauthenticated
from raftkv.state_machine.store.fair_share import NO_USER, FairShareQuota

# How long a status request waits for the accounts to catch up.
_STATUS_TIMEOUT_S = 0.5


class RequestCredentials(Protocol):
    """A request's credentials, in the format of its API."""

    def needs_account_lookup(self) -> bool:
        """Return whether verifying the credentials requires up-to-date accounts."""
        ...

    def may_belong_to_new_account(self) -> bool:
        """Return whether the credentials could belong to an account that hasn't reached this node yet.

        This is never the case for another node's root token, which is configured rather than replicated.
        """
        ...

    async def authenticate(self, deadline: float) -> AuthorizedDatabase:
        """Verify the credentials, and return the user's view of the database.

        Also record the user for the audit log, because admission may still reject the request. Raises a
        ``RaftkvError`` if the credentials are missing or invalid.
        """
        ...


class UsageLimitedConnection(Hashable, Protocol):
    """A connection counted in a user's limits. It must call ``usage_limiter.on_disconnect`` when lost."""

    # The limiter that currently counts this connection, if any. See ``enforce_user_limits``.
    usage_limiter: UsageLimiter | None

    @property
    def transport(self) -> object:
        """The transport, or None if the client has disconnected."""
        ...


class AdmissionController:
    """Admission control for one port. ``database`` is the node's unrestricted database."""

    def __init__(self, database: Database, max_connections: int) -> None:
        self._database = database
        self._accounts = database.accounts
        self._max_connections = max_connections

        # Requests in progress, per user. They are limited because a connection with a request in progress is
        # never evicted for a new connection.
        self._active_requests_by_user = FairShareQuota()

    async def admit(
        self,
        credentials: RequestCredentials,
        connection: UsageLimitedConnection,
        timeout_s: float,
        *,
        is_write: bool,
        reports_status: bool,
    ) -> Database:
        """Authenticate a request, and return a view of the database with the user's permissions.

        If this node may have missed account changes, it first catches up, for at most ``timeout_s``. A
        request with ``reports_status`` waits only briefly for that. It needs a quorum only for an account
        lookup, or if an unapplied log entry may enable authentication. Rejected credentials may cause another
        catch-up, with a new ``timeout_s``.

        While authentication is known to be off (``accounts.allows_anonymous``), this returns the unrestricted
        database, so callers may skip the call.

        Raises ``NoQuorum``, ``UserLimitExceeded``, ``PermissionDenied`` for a user without any role, and the
        errors of ``RequestCredentials.authenticate``, ``AccountStore.catch_up`` and
        ``AccountSyncBarrier.catch_up``.
        """
        accounts = self._accounts
        deadline = asyncio.get_running_loop().time() + (_STATUS_TIMEOUT_S if reports_status else timeout_s)

        # 1. Bring the accounts up to date, if necessary.
        if accounts.auth_required:
            must_catch_up = (
                not accounts.poll_can_check_credentials(for_write=is_write)
                and credentials.needs_account_lookup()
            )
        else:
            # Just after startup, an entry that isn't applied yet may enable authentication.
            must_catch_up = not accounts.poll_initial_catch_up()
        if must_catch_up:
            try:
                await self._catch_up_accounts(deadline)
            except RaftkvError:
                # Only a status request may proceed without catching up, and only if authentication is off and
                # no unapplied log entry may enable it.
                if accounts.may_require_auth or not reports_status:
                    raise
        if not accounts.auth_required:
            return self._database

        # 2. Verify the credentials. A rejection may just mean that this node's accounts are stale: a client
        #    can create a token on the leader, and use it here before this node has applied it. If that is
        #    possible, catch up and retry once.
        version_at_first_attempt = accounts.version
        try:
            user_database = await credentials.authenticate(deadline)
        except Unauthenticated, PermissionDenied:
            deadline = await self._prepare_authentication_retry(
                credentials, deadline, timeout_s, has_just_caught_up=must_catch_up
            )

            # Retry only if the accounts have changed, because rechecking a wrong password would count as a
            # second guess.
            if accounts.version == version_at_first_attempt:
                raise
            user_database = await credentials.authenticate(deadline)

        # 3. Require a role, and apply the user's limits, if it has any.
        session = user_database.session
        session.require_any_role()
        if session.usage_limiter is not None:
            enforce_user_limits(session.usage_limiter, connection)
        return user_database

    async def _prepare_authentication_retry(
        self, credentials: RequestCredentials, deadline: float, timeout_s: float, *, has_just_caught_up: bool
    ) -> float:
        """Fetch the account changes that could make ``credentials`` valid. Return the retry's deadline."""
        has_recent_leader_contact = self._accounts.has_recent_leader_contact
        if has_recent_leader_contact:
            # Password hashing may have used up the timeout. Restart it, so that a wrong password isn't
            # reported as a timeout.
            deadline = asyncio.get_running_loop().time() + timeout_s

        # The credentials may have been created since this node last heard from a leader.
        accounts_may_be_stale = credentials.may_belong_to_new_account() or not has_recent_leader_contact
        if accounts_may_be_stale and not has_just_caught_up and credentials.needs_account_lookup():
            await self._catch_up_accounts(deadline)

        # In a sharded store, they may also have been created since the last sync with the home cluster.
        if self._database.sharding.local_shard_state is not None and credentials.may_belong_to_new_account():
            await self._database.shard_admin.accounts_barrier.catch_up(deadline)
        return deadline

    async def _catch_up_accounts(self, deadline: float) -> None:
        """Wait until this node has applied all committed account changes."""
        try:
            await self._accounts.catch_up(deadline)
        except TimedOut as error:
            if not self._accounts.may_require_auth:
                raise
            detail = "this node is behind the others, and can't check credentials yet: use another node"

            # Existing clients and programs expect this error code from a node that is still catching up.
            raise NoQuorum(detail, leader=error.leader, retry_after_ms=1000) from error

    def acquire_request_slot(self, user: str) -> None:
        """Count a request as in progress until ``release_request_slot``.

        Raises ``UserLimitExceeded`` if ``user`` has used up its fair share of the slots. ``NO_USER``, which
        is used when authentication is disabled, is exempt.
        """
        if user != NO_USER:
            resource = "requests in progress (--max-connections)"
            check_fair_share(self._active_requests_by_user, user, self._max_connections, resource)
        self._active_requests_by_user.add(user, 1)

    def release_request_slot(self, user: str) -> None:
        self._active_requests_by_user.add(user, -1)


def enforce_user_limits(limiter: UsageLimiter, connection: UsageLimitedConnection) -> None:
    """Count a request towards its user's limits. Raises ``UserLimitExceeded``.

    A connection is counted for the last user with limits who sent a request on it.
    """
    if connection.usage_limiter is not limiter and connection.usage_limiter is not None:
        connection.usage_limiter.on_disconnect(connection)
    limiter.admit_request(connection, asyncio.get_running_loop().time())
    connection.usage_limiter = limiter

    # If the client disconnected while the request was waiting, nothing else would remove the connection from
    # the user's count.
    if connection.transport is None:
        limiter.on_disconnect(connection)
