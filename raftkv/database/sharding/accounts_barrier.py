"""A barrier that brings a sharded node's accounts up to date before the node rejects credentials.

The home cluster copies the *accounts* (users, roles and tokens) to the other groups. It acknowledges a new
token even if a group hasn't received it yet. A node therefore queries the home cluster for the accounts
version, and waits until its own group's copy reaches that version.

Any client can trigger this query by guessing credentials. To bound the load, a node sends one query at a
time, at a limited rate, and all requests that waited for a query share its result.
"""

import asyncio
from collections.abc import Callable
from math import inf

from raftkv.database.sharding.group_status import GroupClients, background_rpc_deadline
from raftkv.database.sharding.locator import ShardLocator
from raftkv.errors import NoQuorum, RaftkvError

# Minimum interval between queries, and between polls of the group's copy.
_POLL_INTERVAL_S = 0.05

# Maximum wait regardless of the request's timeout, because the client isn't authenticated.
_MAX_WAIT_S = 10.0


class AccountSyncBarrier:
    """Waits until the local accounts have caught up with the home cluster's."""

    def __init__(self, shard_locator: ShardLocator, get_group_clients: Callable[[], GroupClients]) -> None:
        self._shard_locator = shard_locator
        self._get_group_clients = get_group_clients
        self._query_lock = asyncio.Lock()
        self._last_query_at_s = -inf  # In loop time.
        self._started_query_number = 0
        self._finished_query_number = 0
        # The result of the last finished query, or None if the home cluster didn't respond.
        self._home_version: int | None = None

    async def catch_up(self, deadline: float) -> None:
        """Wait until this node has all account changes that the home cluster acknowledged before the call.

        Raises ``NoQuorum``, or ``GroupNotInStore`` if this group doesn't receive account changes.
        """
        if not self._shard_locator.has_store_wide_accounts:
            # Only a group that isn't a member lacks these accounts, so this raises ``GroupNotInStore``.
            self._shard_locator.require_store_membership()
        try:
            async with asyncio.timeout_at(min(deadline, asyncio.get_running_loop().time() + _MAX_WAIT_S)):
                version = await self._wait_for_fresh_home_version()
                while version is not None and not self._has_reached_version(version):  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_INTERVAL_S)
        except TimeoutError:
            version = None
        if version is None:
            raise NoQuorum(
                "this node can't check these credentials yet: they may be new, and it can't get the latest "
                "users and tokens from the home cluster. Nothing was changed. Try again",
                retry_after_ms=1000,
            )

    async def _wait_for_fresh_home_version(self) -> int | None:
        """Return the accounts version from a query that starts after this call, or None on failure."""
        loop = asyncio.get_running_loop()

        # An in-flight query isn't sufficient, because its result may predate the credentials.
        required_query_number = self._started_query_number + 1
        async with self._query_lock:
            if self._finished_query_number < required_query_number:
                await asyncio.sleep(max(0.0, self._last_query_at_s + _POLL_INTERVAL_S - loop.time()))
                self._started_query_number += 1
                self._last_query_at_s = loop.time()
                self._home_version = await self._query_home_version()
                self._finished_query_number = self._started_query_number
            return self._home_version

    async def _query_home_version(self) -> int | None:
        table = self._shard_locator.table
        if table is None:
            return None

        # The result is shared, so it must not depend on the timeout of one request.
        try:
            return await self._get_group_clients()[table.home_group_name].get_accounts_version(
                deadline=background_rpc_deadline()
            )
        except RaftkvError:
            return None

    def _has_reached_version(self, version: int) -> bool:
        # A node of the home cluster has queried itself, and had to catch up in order to respond.
        table = self._shard_locator.table
        return self._shard_locator.is_home_cluster or (
            table is not None and table.accounts_version >= version
        )
