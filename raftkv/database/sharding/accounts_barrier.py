"""Makes sure that a node of a sharded store has the latest accounts, before it rejects credentials.

The home cluster acknowledges a new token even if a group hasn't received it yet. So a node asks the home
cluster for the version of the accounts, and waits for its group's copy of that version (decision 119).

Any client can cause that question by guessing. So a node asks one question at a time, at a limited rate, and
all requests that waited for a question share its answer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf

from raftkv.database.sharding.group_status import GroupClients, rpc_deadline
from raftkv.database.sharding.locator import ShardLocator
from raftkv.errors import NoQuorum, RaftkvError

# The shortest time between two questions, and between two looks at the group's copy.
_INTERVAL_S = 0.05

# A request waits at most this long, whatever its timeout is, because its client isn't known.
_MAX_WAIT_S = 10.0


class AccountSyncBarrier:
    def __init__(self, sharding: ShardLocator, groups: Callable[[], GroupClients]) -> None:
        """``groups`` returns the store's groups by name."""
        self._sharding = sharding
        self._get_groups = groups
        self._query_lock = asyncio.Lock()
        self._last_query_s = -inf
        # Questions are numbered. These are the last one that was asked, and the last one that has ended.
        self._last_started_query = 0
        self._last_finished_query = 0
        # This is the result of the question ``_last_finished_query``. It is None if the home cluster didn't answer.
        self._home_version: int | None = None

    async def catch_up(self, deadline: float) -> None:
        """Returns once this node has all changes that the home cluster has acknowledged before the call.

        Raises ``NoQuorum``, or ``GroupNotInStore`` if this group gets no changes of the accounts.
        """
        if not self._sharding.has_store_accounts:
            self._sharding.require_member()
        try:
            async with asyncio.timeout_at(min(deadline, asyncio.get_running_loop().time() + _MAX_WAIT_S)):
                version = await self._get_latest_version()
                while version is not None and not self._has_version(version):  # noqa: ASYNC110
                    await asyncio.sleep(_INTERVAL_S)
        except TimeoutError:
            version = None
        if version is None:
            raise NoQuorum(
                "this node can't check these credentials yet: they may be new, and it can't get the latest "
                "users and tokens from the home cluster. Nothing was changed. Try again",
                retry_after_ms=1000,
            )

    async def _get_latest_version(self) -> int | None:
        """Returns the result of a question that begins after this call."""
        loop = asyncio.get_running_loop()

        # NB: the answer to a question that is under way may be older than the credentials.
        needed = self._last_started_query + 1
        async with self._query_lock:
            if self._last_finished_query < needed:
                await asyncio.sleep(max(0.0, self._last_query_s + _INTERVAL_S - loop.time()))
                self._last_started_query += 1
                self._last_query_s = loop.time()
                self._home_version = await self._query_home_version()
                self._last_finished_query = self._last_started_query
            return self._home_version

    async def _query_home_version(self) -> int | None:
        table = self._sharding.table
        if table is None:
            return None

        # The answer is shared, so it must not depend on the timeout of one request.
        try:
            return await self._get_groups()[table.home].accounts_version(deadline=rpc_deadline())
        except RaftkvError:
            return None

    def _has_version(self, version: int) -> bool:
        # A node of the home cluster has asked itself, and has caught up to answer.
        table = self._sharding.table
        return self._sharding.is_home or (table is not None and table.accounts_version >= version)
