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
from raftkv.client.recipes.locks import LockCalls
from raftkv.client.recipes.partitions import PartitionCalls
from raftkv.client.recipes.services import ServiceCalls
from raftkv.client.recipes.view import View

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
    """A client for one cluster. All tasks of an event loop can share it. Close it, or use ``async with
    AsyncClient("http://10.0.0.1:8001,http://10.0.0.2:8001") as client``.

    Any node accepts any request. If a node fails, the client uses the next one, and it learns the other
    members from those given. Writes carry an idempotency key, so that retries are applied only once.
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
        """``endpoints``: URLs of one or more nodes. None: those in ``RAFTKV_ENDPOINTS``, or else three nodes
        on this machine. ``timeout``: of each call, with all its attempts. ``idempotent=False``: send no
        idempotency keys; a write with an unknown outcome is not retried. ``learn=False``: use only the given
        endpoints.

        For ``https://`` endpoints, these are files in PEM format. ``ca``: the CAs that sign the nodes'
        certificates; "": the system's. ``cert``: the certificate of this client, and ``key`` its private key.
        None: those in ``RAFTKV_CA``, ``RAFTKV_CERT`` and ``RAFTKV_CERT_KEY``.

        ``token``, or ``user`` and ``password``: for a cluster that requires credentials. None: the token in
        ``RAFTKV_TOKEN``, or in the file that ``RAFTKV_TOKEN_FILE`` names. A ``Path`` as the ``token`` is such
        a file. All files may be replaced while the client is in use.

        Raises ``ValueError`` for an invalid endpoint.
        """
        if endpoints is None:
            endpoints = os.environ.get(ENDPOINTS_VARIABLE) or DEFAULT_ENDPOINTS
        caller = Caller(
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

    def view(self, prefix: Key) -> View:
        """``async with client.view("config/") as view``: a mapping of these keys that is kept up to date."""
        return View(self._caller, prefix)

    async def close(self) -> None:
        """Idempotent."""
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
