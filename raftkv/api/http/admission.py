"""Who may make a request, and how many. All APIs of the client port share these rules (decision 1).

Whatever carries a request, it takes these steps:

1. ``AdmissionController.admit`` finds its user, and applies that user's limits. The API only says how its
   ``RequestCredentials`` name a user. The database that it gets back checks the permissions.
2. ``AdmissionController.acquire_request_slot`` limits how many requests the user has in progress, until ``release_request_slot``. Only
   etcd's API skips this step.
3. An ``MemoryReservation`` keeps the request's memory, until ``release``.
4. ``RequestMetrics`` counts and times the request, and ``AuditLog`` writes its ``AuditRecord``.

An admitted request may carry further ones, such as the messages of a stream. For each of them,
``count_request`` replaces the first step.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable
from typing import Protocol

from raftkv.database import Database
from raftkv.database.auth.usage import UsageLimiter, check_fair_share
from raftkv.database.authorized import UserDatabase
from raftkv.errors import NoQuorum, PermissionDenied, RaftkvError, TimedOut, Unauthenticated
from raftkv.state_machine.store.fair_share import NO_USER, FairShareQuota

# A request that only shows the node's state waits this long for the latest users and tokens.
_STATE_TIMEOUT_S = 0.5


class RequestCredentials(Protocol):
    """What a request presents to name its user, in the form that its API has for that."""

    def needs_account_lookup(self) -> bool:
        """Whether the user can only be found with recent accounts."""
        ...

    def may_be_newly_created(self) -> bool:
        """Whether newer accounts could accept them. That is never so for the root token of another node."""
        ...

    async def authenticate(self, deadline: float) -> UserDatabase:
        """Return the user's database, and note it for the audit log, because the request may yet be rejected.

        Raises a ``RaftkvError`` if the credentials are missing or invalid.
        """
        ...


class UserConnection(Hashable, Protocol):
    """A client's connection. When it is lost, it must call ``usage.disconnected``."""

    # This is the usage of the last user with limits who sent a request on the connection.
    usage: UsageLimiter | None

    @property
    def transport(self) -> object:
        """None if the client is gone."""
        ...


class AdmissionController:
    """Admits the requests of one port. ``database`` has no user's restrictions."""

    def __init__(self, database: Database, max_connections: int) -> None:
        self._database = database
        self._accounts = database.accounts
        self._max_connections = max_connections

        # This counts the requests in progress. A connection that has any is never closed to make room.
        self._in_progress = FairShareQuota()

    async def admit(
        self,
        credentials: RequestCredentials,
        connection: UserConnection,
        timeout_s: float,
        *,
        is_write: bool,
        shows_state: bool,
    ) -> Database:
        """Return the database with the permissions of a request's user.

        If this node may have missed changes of the accounts, it first catches up, for at most ``timeout_s``.
        A request that ``shows_state`` of the node or its cluster waits only briefly. It needs no quorum,
        unless the accounts must verify its credentials (decision 119).

        While ``accounts.allows_anonymous``, this returns the node's own database, so a caller may skip it.

        Raises the errors of ``RequestCredentials.authenticate``, ``AccountStore.catch_up`` and
        ``AccountSyncBarrier.catch_up``, ``NoQuorum``, ``PermissionDenied`` for a user without any role, and
        ``UserLimitExceeded``.
        """
        accounts = self._accounts
        deadline = asyncio.get_running_loop().time() + (_STATE_TIMEOUT_S if shows_state else timeout_s)
        if accounts.auth_required:
            must_catch_up = (
                not accounts.can_check_credentials(for_write=is_write) and credentials.needs_account_lookup()
            )
        else:
            # A node that has just started may yet learn that credentials are required.
            must_catch_up = not accounts.check_caught_up()
        if must_catch_up:
            try:
                await self._sync_accounts(deadline)
            except RaftkvError:
                if accounts.may_require_auth or not shows_state:
                    raise
        if not accounts.auth_required:
            return self._database
        checked_version = accounts.version
        try:
            database = await credentials.authenticate(deadline)
        except (Unauthenticated, PermissionDenied):
            # Hashing a password may have used up the time. A healthy node still has to say that it is wrong.
            has_leader = accounts.can_check_credentials(for_write=True)
            if has_leader:
                deadline = asyncio.get_running_loop().time() + timeout_s

            # The credentials may have been created since this node last heard from a leader.
            is_doubtful = credentials.may_be_newly_created() or not has_leader
            if is_doubtful and not must_catch_up and credentials.needs_account_lookup():
                await self._sync_accounts(deadline)

            # They may also have been created since this group last heard from the home cluster.
            if self._database.sharding.shards is not None and credentials.may_be_newly_created():
                await self._database.shard_admin.accounts_barrier.catch_up(deadline)

            # A second check of a wrong password would count as a second guess.
            if accounts.version == checked_version:
                raise
            database = await credentials.authenticate(deadline)
        session = database.session
        session.require_role()
        if session.usage is not None:
            count_request(session.usage, connection)
        return database

    async def _sync_accounts(self, deadline: float) -> None:
        try:
            await self._accounts.catch_up(deadline)
        except TimedOut as error:
            if not self._accounts.may_require_auth:
                raise
            detail = "this node is behind the others, and can't check credentials yet: use another node"

            # Released clients and programs expect this code from a node that is still catching up.
            raise NoQuorum(detail, leader=error.leader, retry_after_ms=1000) from error

    def acquire_request_slot(self, user: str) -> None:
        """Count a request of ``user`` as in progress, until ``release_request_slot``. Raises ``UserLimitExceeded``."""
        if user != NO_USER:
            what = "requests in progress (--max-connections)"
            check_fair_share(self._in_progress, user, self._max_connections, what)
        self._in_progress.add(user, 1)

    def release_request_slot(self, user: str) -> None:
        self._in_progress.add(user, -1)


def count_request(usage: UsageLimiter, connection: UserConnection) -> None:
    """Count a request towards its user's limits. Raises ``UserLimitExceeded``.

    A connection belongs to the user who sent the last request on it.
    """
    if connection.usage is not usage and connection.usage is not None:
        connection.usage.on_disconnect(connection)
    usage.admit_request(connection, asyncio.get_running_loop().time())
    connection.usage = usage

    # The client may have left while its request waited. Then nothing else would end the connection's count.
    if connection.transport is None:
        usage.on_disconnect(connection)
