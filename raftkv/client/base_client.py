"""What ``Client`` and ``AsyncClient`` share: their settings, their state, and ``stop``."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, Self

from raftkv.base.cluster_id import ClusterIdTracker
from raftkv.client.http.availability import ConnectionState
from raftkv.client.http.executor import RequestExecutor
from raftkv.client.recipes.lifecycle import ClientLifecycle
from raftkv.client.requests import Request
from raftkv.client.retry_state import RetryState
from raftkv.deprecations import warn_renamed
from raftkv.errors import RaftkvError


class BaseClient:
    """The base of both clients: everything that they offer without sending a request."""

    def __init__(self, caller: RequestExecutor, life: ClientLifecycle) -> None:
        self._executor = caller
        self._lifecycle = life

    def stop(self) -> None:
        """Begin an orderly stop of this client's workers, schedules, campaigns and other endless loops.

        They take no new work, finish their current work within their grace period, release what they hold,
        and return without an error. Those that start later return at once. Single calls still work.

        This returns at once, so any thread or signal handler may call it.
        """
        self._lifecycle.stop()

    @property
    def _known_cluster(self) -> ClusterIdTracker:
        return self._executor.cluster

    def _new_retry_state(self, what: str) -> RetryState:
        return self._executor.new_retry_state(what)

    def _get_lease_group(self, lease: int) -> str:
        """Returns a name for the group of nodes that has the lease, as far as this client knows it."""
        return self._executor.discovery.endpoints_for(Request("GET", f"/v1/leases/{lease}")).all[0]

    def _limit_release_time(self) -> AbstractAsyncContextManager[None]:
        return self._lifecycle.release_timeout.apply_timeout()

    @property
    def stopping(self) -> bool:
        """Whether an orderly stop has begun. A long function can then return early."""
        return self._lifecycle.is_stopping

    @property
    def cluster_id(self) -> str:
        """The id of the cluster, or "" before its first response. A restore or a recovery changes it."""
        return self._executor.cluster.id

    @property
    def endpoints(self) -> tuple[str, ...]:
        """All known endpoints, the given ones first."""
        return self._executor.endpoints.all

    @property
    def timeout_s(self) -> float:
        """The time limit of each call, in seconds."""
        return self._executor.timeout_s

    @property
    def state(self) -> ConnectionState:
        """Whether the cluster answers, according to the latest calls, including those in the background."""
        return self._executor.availability.state

    @property
    def background_errors(self) -> dict[str, RaftkvError]:
        """What keeps trying after an error, such as a view or a worker, each with its latest error.

        The keys are descriptions for people, such as ``"the watch of 'config/'"``. A view or a worker may be
        listed under the name of the watch that it uses. The dict is empty if everything works.
        """
        return {
            each.description: error
            for each, error in self._executor.availability.background_errors.copy().items()
        }

    @property
    def setbacks(self) -> dict[str, RaftkvError]:
        """Deprecated alias of ``background_errors``."""
        warn_renamed("setbacks", "background_errors")
        return self.background_errors

    def on_state_change(
        self, listener: Callable[[ConnectionState], object]
    ) -> Callable[[ConnectionState], object]:
        """Call a function whenever ``state`` changes.

        It is called in the thread or task that has noticed the change, which may be the one that renews a
        lease. So it must return quickly. Its exceptions are logged.

        Args:
            listener: A function that gets the new state.

        Returns:
            ``listener``, so that this can be a decorator.

        Raises:
            TypeError: It is a coroutine function.
        """
        if inspect.iscoroutinefunction(listener):
            raise TypeError("a listener can't be a coroutine function: let it create a task instead")
        self._executor.availability.listeners.append(listener)
        return listener

    def with_endpoints(self, endpoints: str | Sequence[str]) -> Self:
        """Create a client with the same settings and credentials for other nodes, even of another cluster.

        Args:
            endpoints: The URLs of one or more nodes.

        Returns:
            A new client, which must be closed on its own.

        Raises:
            ValueError: An endpoint isn't a URL.
        """
        client = self.__reduce__()[0](endpoints=endpoints)
        # The credentials are shared, because they remember the former tokens of a replaced file.
        client._executor.sender.credentials = self._executor.credentials
        return client

    def __repr__(self) -> str:
        return f"{type(self).__name__}({','.join(self.endpoints)!r})"

    def __reduce__(self) -> tuple[Callable[..., Self], tuple[()]]:
        """A pickled or copied client is a new client with the same settings."""
        caller = self._executor
        settings: dict[str, Any] = {
            "endpoints": caller.endpoints.configured,
            "timeout": caller.timeout_s,
            "idempotent": caller.idempotent,
            "learn": caller.discovery.enabled,
            "websocket": caller.sockets.enabled,
            "ca": caller.tls.ca,
            "cert": caller.tls.cert,
            "key": caller.tls.key,
            **caller.credentials.init_kwargs,
        }
        return partial(type(self), **settings), ()
