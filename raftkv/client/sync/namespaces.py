"""The blocking versions of ``client.users``, ``client.shards`` and the other groups of calls."""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

from raftkv.base.durations import Duration
from raftkv.client.calls.accounts import AsyncRoles, AsyncTokens, AsyncUsers
from raftkv.client.calls.backups import AsyncSnapshotDownload, AsyncSnapshots
from raftkv.client.calls.history import AsyncHistory
from raftkv.client.calls.imports import AsyncImports
from raftkv.client.calls.locks import AsyncElections, AsyncLocks
from raftkv.client.calls.nodes import AsyncNodes
from raftkv.client.calls.shards import AsyncShards
from raftkv.client.sync.runner import Runner

P = ParamSpec("P")
T = TypeVar("T")
A = TypeVar("A")
A_co = TypeVar("A_co", covariant=True)


class Blocking(Generic[A_co]):
    def __init__(self, runner: Runner, inner: A_co) -> None:
        self._runner = runner
        self._inner = inner


def blocking_call(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Blocking[A], P], T]:
    @functools.wraps(method)
    def call(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._runner.run(method(self._inner, *args, **kwargs))

    return call


class History(Blocking[AsyncHistory]):
    """``client.history``: earlier versions of keys, and rollbacks.

    A *moment* is a ``datetime``, an age as a ``timedelta``, a revision, or text such as ``"10m"`` or
    ``"2026-12-27 09:00"``. A time without a zone is in this machine's.
    """

    versions = blocking_call(AsyncHistory.versions)
    deleted = blocking_call(AsyncHistory.deleted)
    diff = blocking_call(AsyncHistory.diff)
    rollback = blocking_call(AsyncHistory.rollback)
    purge = blocking_call(AsyncHistory.purge)


class Users(Blocking[AsyncUsers]):
    """``client.users``: who may use the cluster."""

    list = blocking_call(AsyncUsers.list)
    get = blocking_call(AsyncUsers.get)
    set = blocking_call(AsyncUsers.set)
    delete = blocking_call(AsyncUsers.delete)
    require_credentials = blocking_call(AsyncUsers.require_credentials)


class Roles(Blocking[AsyncRoles]):
    """``client.roles``: what users may do."""

    list = blocking_call(AsyncRoles.list)
    get = blocking_call(AsyncRoles.get)
    set = blocking_call(AsyncRoles.set)
    delete = blocking_call(AsyncRoles.delete)


class Tokens(Blocking[AsyncTokens]):
    """``client.tokens``: the access tokens with which programs authenticate."""

    list = blocking_call(AsyncTokens.list)
    create = blocking_call(AsyncTokens.create)
    delete = blocking_call(AsyncTokens.delete)


class Shards(Blocking[AsyncShards]):
    """``client.shards``: the groups of a sharded store, and the moves between them."""

    table = blocking_call(AsyncShards.table)
    poll = blocking_call(AsyncShards.poll)
    add_group = blocking_call(AsyncShards.add_group)
    remove_group = blocking_call(AsyncShards.remove_group)
    rebalance = blocking_call(AsyncShards.rebalance)
    move = blocking_call(AsyncShards.move)
    abort = blocking_call(AsyncShards.abort)
    confirm = blocking_call(AsyncShards.confirm)


class Nodes(Blocking[AsyncNodes]):
    """``client.nodes``: the state of one particular node."""

    status = blocking_call(AsyncNodes.status)
    urls = blocking_call(AsyncNodes.urls)
    health = blocking_call(AsyncNodes.health)


class Locks(Blocking[AsyncLocks]):
    """``client.locks``: the single steps of a lock, for a lease that the program renews itself."""

    acquire = blocking_call(AsyncLocks.acquire)
    release = blocking_call(AsyncLocks.release)


class Elections(Blocking[AsyncElections]):
    """``client.elections``: the single steps of an election, for a lease that the program renews itself."""

    info = blocking_call(AsyncElections.info)
    acquire = blocking_call(AsyncElections.acquire)
    release = blocking_call(AsyncElections.release)
    proclaim = blocking_call(AsyncElections.proclaim)


class Imports(Blocking[AsyncImports]):
    """``client.imports``: the steps of ``raftkv import``."""

    send = blocking_call(AsyncImports.send)
    requires_credentials = blocking_call(AsyncImports.requires_credentials)
    change_account = blocking_call(AsyncImports.change_account)


class SnapshotDownload(Blocking[AsyncSnapshotDownload]):
    """A snapshot that is still arriving. Read it to its end, and close it.

    Attributes:
        endpoint: The node that sends it.
        cluster_id: The cluster of that node.
        group: In a sharded store, the only group that the snapshot contains. Otherwise None.
        keys: The number of keys that the node has announced, or None.
    """

    def __init__(self, runner: Runner, inner: AsyncSnapshotDownload) -> None:
        super().__init__(runner, inner)
        self.endpoint, self.cluster_id = inner.endpoint, inner.cluster_id
        self.group, self.keys = inner.group, inner.keys

    read = blocking_call(AsyncSnapshotDownload.read)
    close = blocking_call(AsyncSnapshotDownload.close)


class Snapshots(Blocking[AsyncSnapshots]):
    """``client.snapshots``: downloads of snapshots, and of the log that follows them."""

    read_log = blocking_call(AsyncSnapshots.read_log)

    def download(
        self, *, consistency: str | None = None, timeout: Duration | None = None
    ) -> SnapshotDownload:
        """Begin to download a snapshot of one cluster, which may be only one group of a sharded store.

        Args:
            consistency: ``linearizable`` (the default), or ``stale`` for a node's data without a quorum.
            timeout: The time limit in seconds until the first bytes arrive. None means the client's.

        Returns:
            The download from the first node that begins to send.

        Raises:
            NoQuorum: The cluster had no leader in time.
            TooManyRequests: All nodes are busy with other backups.
        """
        begun = self._runner.run(self._inner.download(consistency=consistency, timeout=timeout))
        return SnapshotDownload(self._runner, begun)
