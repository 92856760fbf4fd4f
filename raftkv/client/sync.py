"""``Client``: ``AsyncClient`` for programs without asyncio, and for notebooks, whose event loop is in use.

Each client runs an ``AsyncClient`` on an event loop in a background thread, and its methods wait for it. So
threads can share a client, and leases are renewed while the program computes.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from raftkv.base.durations import Duration
from raftkv.client.blocking import (
    KeptLease,
    Leadership,
    Lock,
    Partitions,
    Registration,
    Steps,
    TxnBuilder,
    View,
    Watch,
)
from raftkv.client.client import AsyncClient, Described
from raftkv.client.http.tls import File
from raftkv.client.loop_thread import LoopThread
from raftkv.client.namespaces import Elections, Imports, Locks, Nodes, Roles, Shards, Snapshots, Tokens, Users
from raftkv.client.results import Holder, Instance, Item, Listing

P = ParamSpec("P")
T = TypeVar("T")
A = TypeVar("A")
Face = TypeVar("Face")


def _call(
    method: Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Client, P], T]:
    """A blocking version of ``method``."""

    @functools.wraps(method)
    def call(self: Client, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._thread.run(method(self._client, *args, **kwargs))

    return call


def _made(
    method: Callable[Concatenate[AsyncClient, P], A], face: Callable[[LoopThread, A], Face]
) -> Callable[Concatenate[Client, P], Face]:
    """A version of ``method`` whose result is converted to its blocking type."""

    @functools.wraps(method)
    def make(self: Client, /, *args: P.args, **kwargs: P.kwargs) -> Face:
        return face(self._thread, method(self._client, *args, **kwargs))

    return make


class Client(Described):
    """Like ``AsyncClient``, but its methods block. Close it, or use it in a ``with`` block."""

    def __init__(
        self,
        endpoints: str | list[str] | tuple[str, ...] | None = None,
        *,
        timeout: Duration | None = None,
        idempotent: bool = True,
        learn: bool = True,
        ca: File | None = None,
        cert: File | None = None,
        key: File | None = None,
        token: File | None = None,
        user: str | None = None,
        password: str | None = None,
    ) -> None:
        """See ``AsyncClient``."""
        given: dict[str, Any] = {"ca": ca, "cert": cert, "key": key}
        given |= {"token": token, "user": user, "password": password}
        given |= {} if timeout is None else {"timeout": timeout}
        self._client = AsyncClient(endpoints, **given, idempotent=idempotent, learn=learn)
        self._caller = self._client._caller
        thread = self._thread = LoopThread(self._client.close)
        self.users = Users(thread, self._client.users)
        self.roles = Roles(thread, self._client.roles)
        self.tokens = Tokens(thread, self._client.tokens)
        self.locks = Locks(thread, self._client.locks)
        self.elections = Elections(thread, self._client.elections)
        self.nodes = Nodes(thread, self._client.nodes)
        self.shards = Shards(thread, self._client.shards)
        self.snapshots = Snapshots(thread, self._client.snapshots)
        self.imports = Imports(thread, self._client.imports)

    get = _call(AsyncClient.get)
    read = _call(AsyncClient.read)
    poll = _call(AsyncClient.poll)
    put = _call(AsyncClient.put)
    delete = _call(AsyncClient.delete)
    delete_range = _call(AsyncClient.delete_range)
    delete_prefix = _call(AsyncClient.delete_prefix)
    page = _call(AsyncClient.page)
    scan = _made(AsyncClient.scan, Steps[Item])
    increment = _call(AsyncClient.increment)
    txn = _made(AsyncClient.txn, TxnBuilder)
    commit = _call(AsyncClient.commit)
    batch = _call(AsyncClient.batch)
    compact = _call(AsyncClient.compact)
    grant = _call(AsyncClient.grant)
    keep_alive = _call(AsyncClient.keep_alive)
    revoke = _call(AsyncClient.revoke)
    lease = _call(AsyncClient.lease)
    leases = _call(AsyncClient.leases)
    kept_lease = _made(AsyncClient.kept_lease, KeptLease)
    lock = _made(AsyncClient.lock, Lock)
    lock_info = _call(AsyncClient.lock_info)
    campaign = _made(AsyncClient.campaign, Leadership)
    leader = _call(AsyncClient.leader)
    observe = _made(AsyncClient.observe, Steps[Holder | None])
    register = _made(AsyncClient.register, Registration)
    add_instance = _call(AsyncClient.add_instance)
    deregister = _call(AsyncClient.deregister)
    services = _call(AsyncClient.services)
    instances = _call(AsyncClient.instances)
    follow_instances = _made(AsyncClient.follow_instances, Steps[Listing[Instance]])
    partitions = _made(AsyncClient.partitions, Partitions)
    partition_table = _call(AsyncClient.partition_table)
    watch = _made(AsyncClient.watch, Watch)
    view = _made(AsyncClient.view, View)
    status = _call(AsyncClient.status)
    cluster = _call(AsyncClient.cluster)
    ready = _call(AsyncClient.ready)
    transfer = _call(AsyncClient.transfer)
    members = _call(AsyncClient.members)
    add_member = _call(AsyncClient.add_member)
    replace_member = _call(AsyncClient.replace_member)
    promote_member = _call(AsyncClient.promote_member)
    remove_member = _call(AsyncClient.remove_member)
    move_member = _call(AsyncClient.move_member)
    take_snapshot = _call(AsyncClient.take_snapshot)
    backup = _made(AsyncClient.backup, Steps[bytes])

    def close(self) -> None:
        """Idempotent. Pending calls of other threads are cancelled."""
        self._thread.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
