"""``BaseClient``: the settings, connection state and ``stop`` method shared by both clients."""

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, Self

from raftkv.client.http.availability import ConnectionState
from raftkv.client.http.executor import RequestExecutor
from raftkv.client.recipes.lifecycle import ClientLifecycle
from raftkv.client.requests import Request
from raftkv.client.retry_state import RetryState
from raftkv.errors import RaftkvError
from raftkv.protocol.cluster_id import ClusterIdPin
lazy from raftkv.client.callbacks import check_listener


class BaseClient:
    """Base class of ``Client`` and ``AsyncClient``, with the methods and properties that send no requests."""

    def __init__(self, executor: RequestExecutor, lifecycle: ClientLifecycle) -> None:
        self._executor = executor
        self._lifecycle = lifecycle

    def stop(self) -> None:
        """Start a graceful shutdown of this client's workers, schedules, campaigns and other loops.

        They accept no new work, finish their current work within their grace period, release their resources,
        and return without an error. Loops started later return immediately. Individual calls still work.

        This method doesn't block, so any thread or signal handler may call it.
        """
        self._lifecycle.stop()

    # The next four members are package-internal. Leases, locks and similar objects call them on their client.
    @property
    def _cluster_tracker(self) -> ClusterIdPin:
        """The tracker of the cluster id, which changes after a restore or a recovery."""
        return self._executor.cluster_id_tracker

    def _new_retry_state(self, description: str) -> RetryState:
        return self._executor.new_retry_state(description)

    def _get_lease_group(self, lease: int) -> str:
        """Return an identifier of the Raft group that owns the lease, as far as this client knows.

        Only a sharded store has several groups. The identifier is the group's first known endpoint.
        """
        # This request is never sent. It is only used to look up its route.
        lease_request = Request("GET", f"/v1/leases/{lease}")
        return self._executor.discovery.endpoints_for(lease_request).all[0]

    def _timeout_on_shutdown(self) -> AbstractAsyncContextManager[None]:
        """Return a context manager that keeps a lease or lock release from delaying a shutdown for long."""
        return self._lifecycle.shutdown_timeout_policy.timeout_on_shutdown()

    @property
    def stopping(self) -> bool:
        """Whether a graceful shutdown has started. Long-running functions can check this to return early."""
        return self._lifecycle.is_stopping_main_loops

    @property
    def cluster_id(self) -> str:
        """The id of the cluster, or "" before its first response. A restore or a recovery changes it."""
        return self._executor.cluster_id_tracker.id

    @property
    def endpoints(self) -> tuple[str, ...]:
        """All known endpoints, starting with the configured ones."""
        return self._executor.endpoints.all

    @property
    def timeout_s(self) -> float:
        """The timeout of each call, in seconds."""
        return self._executor.timeout_s

    @property
    def state(self) -> ConnectionState:
        """The cluster's availability, based on the latest calls, including background calls."""
        return self._executor.availability.state

    @property
    def background_errors(self) -> dict[str, RaftkvError]:
        """The latest error of each background operation that is retrying, such as a view or a worker.

        The keys are human-readable descriptions, such as ``"the watch of 'config/'"``. A view or a worker may
        be listed under the name of the watch that it uses. The dict is empty if everything works.
        """
        return {
            retry_state.description: error
            for retry_state, error in self._executor.availability.background_errors.copy().items()
        }

    def on_state_change(
        self, listener: Callable[[ConnectionState], object]
    ) -> Callable[[ConnectionState], object]:
        """Call a function whenever ``state`` changes.

        The listener runs in the thread or task that detected the change. It must return quickly, because it
        could otherwise delay a lease renewal. Its exceptions are logged.

        Args:
            listener: Called with the new state.

        Returns:
            ``listener``, so that this can be a decorator.

        Raises:
            TypeError: ``listener`` is a coroutine function, or contains a ``yield``.
        """
        check_listener("listener", listener)
        self._executor.availability.listeners.append(listener)
        return listener

    def with_endpoints(self, endpoints: str | Sequence[str]) -> Self:
        """Create a client with the same settings and credentials for other nodes, even in another cluster.

        Args:
            endpoints: The URLs of one or more nodes.

        Returns:
            A new client, which must be closed separately.

        Raises:
            ValueError: An endpoint isn't a URL.
        """
        # ``__reduce__`` returns this client's constructor, with all of its settings bound.
        create_client, _ = self.__reduce__()
        client = create_client(endpoints=endpoints)
        # Share the credentials object, because it remembers the earlier tokens from a rotated token file.
        client._executor.sender.credentials = self._executor.credentials
        return client

    def __repr__(self) -> str:
        return f"{type(self).__name__}({','.join(self.endpoints)!r})"

    def __reduce__(self) -> tuple[Callable[..., Self], tuple[()]]:
        """Pickle or copy only the settings, so that the result is a new, independent client."""
        executor = self._executor
        settings: dict[str, Any] = {
            "endpoints": executor.endpoints.configured,
            "timeout": executor.timeout_s,
            "idempotent": executor.generates_idempotency_keys,
            "learn": executor.discovery.enabled,
            "websocket": executor.websockets.enabled,
            "ca": executor.tls.ca,
            "cert": executor.tls.cert,
            "key": executor.tls.key,
            **executor.credentials.init_kwargs,
        }
        return partial(type(self), **settings), ()
