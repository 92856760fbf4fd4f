"""Connects a node's accounts to its log, its root tokens and its driver."""

import asyncio
from collections.abc import Awaitable, Callable

from raftkv.consensus.types import Index
from raftkv.database import NodeDatabase
from raftkv.errors import RaftkvError
from raftkv.server.environment import NodeContext, NodeEnvironment
from raftkv.server.monitors.exposure import warn_if_exposed


class AccessControlServices:
    """Sets up the accounts when it is created, and provides their background tasks."""

    def __init__(
        self,
        context: NodeContext,
        environment: NodeEnvironment,
        database: NodeDatabase,
        retry_interval_s: float,
    ) -> None:
        self._config = context.config
        self._secrets = environment.secrets
        self._accounts = database.accounts
        self._retry_interval_s = retry_interval_s

        # An entry that isn't applied yet may enable authentication.
        unapplied = context.replica.node.log.slice(Index(context.replica.last_applied + 1))
        self._accounts.scan_log_for_auth_requirement(entry.data for entry in unapplied)
        self._secrets.on_new_root_tokens = self._accounts.set_root_tokens

        # Wake idle followers, so that revoking a permission takes effect promptly on all nodes.
        self._accounts.on_change = context.driver.wake_followers

    async def warn_if_exposed_without_auth(self) -> None:
        """Warn if the node is exposed without authentication.

        A node without a root token must first catch up to learn whether the cluster requires credentials.
        """
        accounts = self._accounts
        while not (accounts.auth_required or accounts.poll_initial_catch_up()):  # noqa: ASYNC110 - no event exists
            await asyncio.sleep(self._retry_interval_s)
        warn_if_exposed(self._config, requires_credentials=accounts.auth_required)

    def background_tasks(self) -> dict[str, Callable[[], Awaitable[object]]]:
        """Return the tasks that the configured secrets need, by name, for the caller to run."""
        tasks: dict[str, Callable[[], Awaitable[object]]] = {}
        if self._secrets.reloaders:
            tasks["secrets"] = self._secrets.watch_files
        if self._config.root_token_file is not None:
            tasks["require_credentials"] = self._enable_cluster_auth
        return tasks

    async def _enable_cluster_auth(self) -> None:
        """Require authentication cluster-wide, including on nodes that were started without a root token."""
        loop = asyncio.get_running_loop()
        timeout_s = self._config.request_timeout_ms / 1000
        while True:
            try:
                return await self._accounts.set_auth_required(loop.time() + timeout_s)
            except RaftkvError:
                # There is no quorum yet, so retry.
                await asyncio.sleep(self._retry_interval_s)
