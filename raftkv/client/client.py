"""``AsyncClient``: everything that a cluster offers to programs."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from raftkv.base.durations import Duration
from raftkv.client.calls.accounts import AsyncRoles, AsyncTokens, AsyncUsers
from raftkv.client.calls.backups import AsyncSnapshots
from raftkv.client.calls.cluster import ClusterCalls
from raftkv.client.calls.imports import AsyncImports
from raftkv.client.calls.kv import KvCalls
from raftkv.client.calls.leases import LeaseCalls
from raftkv.client.calls.nodes import AsyncNodes
from raftkv.client.calls.queues import AsyncElections, AsyncLocks
from raftkv.client.calls.shards import AsyncShards
from raftkv.client.calls.watching import WatchCalls
from raftkv.client.encoding import Key
from raftkv.client.http.caller import Caller
from raftkv.client.http.credentials import Credentials
from raftkv.client.http.endpoints import DEFAULT_ENDPOINTS, Endpoints
from raftkv.client.http.tls import File, TlsSettings
from raftkv.client.http.transport import Transport
from raftkv.client.recipes.locks import LockCalls
from raftkv.client.recipes.partitions import PartitionCalls
from raftkv.client.recipes.services import ServiceCalls
from raftkv.client.recipes.view import AsyncView
from raftkv.client.runtime.interface import Runtime

DEFAULT_TIMEOUT_S = 10.0
ENDPOINTS_VARIABLE = "RAFTKV_ENDPOINTS"


class Described:
    """The settings of a client, for ``repr``, ``pickle`` and ``copy``."""

    _caller: Caller

    @property
    def endpoints(self) -> tuple[str, ...]:
        """All known endpoints, the given ones first."""
        return self._caller.endpoints.all

    @property
    def timeout_s(self) -> float:
        """The time limit of each call, in seconds."""
        return self._caller.timeout_s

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
        client._caller.credentials = self._caller.credentials  # they know a replaced file's former tokens
        return client

    def __repr__(self) -> str:
        return f"{type(self).__name__}({','.join(self.endpoints)!r})"

    def __reduce__(self) -> tuple[Callable[..., Self], tuple[()]]:
        """A pickled or copied client is a new client with the same settings."""
        caller = self._caller
        settings: dict[str, Any] = {
            "endpoints": caller.endpoints.given,
            "timeout": caller.timeout_s,
            "idempotent": caller.idempotent,
            "learn": caller.discovery.is_on,
            "ca": caller.tls.ca,
            "cert": caller.tls.cert,
            "key": caller.tls.key,
            **caller.credentials.given,
        }
        return partial(type(self), **settings), ()


class AsyncClient(
    Described, KvCalls, LeaseCalls, LockCalls, ServiceCalls, PartitionCalls, WatchCalls, ClusterCalls
):
    """A client for programs with asyncio. All tasks of an event loop can share it. For example::

        async with AsyncClient("http://10.0.0.1:8001,http://10.0.0.2:8001") as client:
            await client.put("greeting", "hello")

    Any node accepts any request. If a node fails, the client retries at the next one until its timeout.
    Writes carry an idempotency key, so that they are applied only once.

    A call that fails raises a ``RaftkvError``, whose ``outcome`` says whether it may have been applied.
    Besides the errors that it lists, any call can raise ``Unreachable``, ``NoQuorum`` or ``TimedOut`` if the
    cluster is unavailable, ``Unauthenticated`` or ``PermissionDenied`` if access is denied, and
    ``BadRequest`` if a node finds an argument invalid. An argument of the wrong type raises ``TypeError``,
    and an invalid duration ``ValueError``.

    Attributes:
        users: The calls that manage users.
        roles: The calls that manage roles.
        tokens: The calls that manage access tokens.
        locks: The single steps of a lock. Most programs use ``lock`` instead.
        elections: The single steps of an election. Most programs use ``campaign`` instead.
        nodes: The calls that probe one particular node.
        shards: The calls that manage the groups and shards of a sharded store.
        snapshots: The calls that download snapshots.
        imports: The steps of ``raftkv import``.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        timeout: Duration = DEFAULT_TIMEOUT_S,
        idempotent: bool = True,
        learn: bool = True,
        ca: File | None = None,
        cert: File | None = None,
        key: File | None = None,
        token: File | None = None,
        user: str | None = None,
        password: str | None = None,
    ) -> None:
        """Create a client. It only connects when it makes its first call.

        Args:
            endpoints: The URLs of one or more nodes, as a list or separated by commas. None means those in
                ``RAFTKV_ENDPOINTS``, or else ports 8001 to 8003 of this machine.
            timeout: The time limit of each call in seconds, for all its attempts together. The default is 10.
                Like every duration, it may also be a ``timedelta``, or text such as ``"500ms"`` or ``"2m"``.
            idempotent: Whether writes get an idempotency key, so that they can be retried. Without one, a
                write whose outcome is unknown is not retried.
            learn: Whether to learn the URLs of the other members. Turn this off if only the given endpoints
                can be reached, for example behind a load balancer.
            ca: For ``https://`` endpoints, a PEM file with the CAs that sign the nodes' certificates. ""
                means the system's CAs, and None means the file in ``RAFTKV_CA``.
            cert: A PEM file with this client's certificate. None means the file in ``RAFTKV_CERT``.
            key: A PEM file with the private key of ``cert``. None means the file in ``RAFTKV_CERT_KEY``.
            token: An access token as text, or a ``Path`` of a file that contains one. None means
                ``RAFTKV_TOKEN``, or the file in ``RAFTKV_TOKEN_FILE``. All files may be replaced while the
                client is in use.
            user: Instead of a token, the name of a user.
            password: The password of that user.

        Raises:
            ValueError: An endpoint or another setting is invalid.
        """
        if endpoints is None:
            endpoints = os.environ.get(ENDPOINTS_VARIABLE) or DEFAULT_ENDPOINTS
        caller = Caller(
            *self._io(),
            Endpoints(endpoints),
            timeout,
            learn=learn,
            idempotent=idempotent,
            tls=TlsSettings.of(ca, cert, key),
            credentials=Credentials(token, user, password),
        )
        super().__init__(caller)
        self.users, self.roles, self.tokens = AsyncUsers(caller), AsyncRoles(caller), AsyncTokens(caller)
        self.locks, self.elections = AsyncLocks(caller), AsyncElections(caller)
        self.nodes, self.shards = AsyncNodes(caller), AsyncShards(caller)
        self.snapshots, self.imports = AsyncSnapshots(caller), AsyncImports(caller)

    def _io(self) -> tuple[Runtime, Transport]:
        """They are imported here, because ``Client`` must start without asyncio and aiohttp."""
        from raftkv.client.http.loop_transport import LoopTransport  # noqa: PLC0415
        from raftkv.client.runtime.event_loop import EventLoopRuntime  # noqa: PLC0415

        return EventLoopRuntime(), LoopTransport()

    def view(self, prefix: Key) -> AsyncView:
        """Prepare a local copy of the keys under a prefix. Use the result as a context manager.

        The beginning of the block reads all those keys into memory, and a watch then keeps them up to date.

        Args:
            prefix: The prefix, as text or bytes. "" means all keys.

        Returns:
            A mapping of keys to items, which is empty until its block begins.
        """
        return AsyncView(self._caller, prefix)

    async def close(self) -> None:
        """Close the client's connections. This may be repeated."""
        await self._caller.close()

    if not TYPE_CHECKING:  # NB: type checkers must reject "with", too

        def __enter__(self, *_: object) -> None:
            raise TypeError('use "async with AsyncClient()", or the blocking "with Client()"')

        __exit__ = __enter__

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()
