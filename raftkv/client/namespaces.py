"""The blocking versions of ``client.users``, ``client.shards`` and the other groups of calls."""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

from raftkv.base.durations import Duration
from raftkv.client.calls.accounts import AsyncRoles, AsyncTokens, AsyncUsers
from raftkv.client.calls.backups import AsyncSnapshotDownload, AsyncSnapshots
from raftkv.client.calls.imports import AsyncImports
from raftkv.client.calls.nodes import AsyncNodes
from raftkv.client.calls.queues import AsyncElections, AsyncLocks
from raftkv.client.calls.shards import AsyncShards
from raftkv.client.runner import Runner

P = ParamSpec("P")
T = TypeVar("T")
A = TypeVar("A")
A_co = TypeVar("A_co", covariant=True)


class _Blocking(Generic[A_co]):
    def __init__(self, runner: Runner, inner: A_co) -> None:
        self._runner = runner
        self._inner = inner


def _call(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[_Blocking[A], P], T]:
    @functools.wraps(method)
    def call(self: _Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._runner.run(method(self._inner, *args, **kwargs))

    return call


class Users(_Blocking[AsyncUsers]):
    """``client.users``: who may use the cluster."""

    list = _call(AsyncUsers.list)
    get = _call(AsyncUsers.get)
    set = _call(AsyncUsers.set)
    delete = _call(AsyncUsers.delete)
    require_credentials = _call(AsyncUsers.require_credentials)


class Roles(_Blocking[AsyncRoles]):
    """``client.roles``: what users may do."""

    list = _call(AsyncRoles.list)
    get = _call(AsyncRoles.get)
    set = _call(AsyncRoles.set)
    delete = _call(AsyncRoles.delete)


class Tokens(_Blocking[AsyncTokens]):
    """``client.tokens``: the access tokens with which programs authenticate."""

    list = _call(AsyncTokens.list)
    create = _call(AsyncTokens.create)
    delete = _call(AsyncTokens.delete)


class Shards(_Blocking[AsyncShards]):
    """``client.shards``: the groups of a sharded store, and the moves between them."""

    table = _call(AsyncShards.table)
    poll = _call(AsyncShards.poll)
    add_group = _call(AsyncShards.add_group)
    remove_group = _call(AsyncShards.remove_group)
    rebalance = _call(AsyncShards.rebalance)
    move = _call(AsyncShards.move)
    abort = _call(AsyncShards.abort)
    confirm = _call(AsyncShards.confirm)


class Nodes(_Blocking[AsyncNodes]):
    """``client.nodes``: the state of one particular node."""

    status = _call(AsyncNodes.status)
    urls = _call(AsyncNodes.urls)
    health = _call(AsyncNodes.health)


class Locks(_Blocking[AsyncLocks]):
    """``client.locks``: the single steps of a lock, for a lease that the program renews itself."""

    acquire = _call(AsyncLocks.acquire)
    release = _call(AsyncLocks.release)


class Elections(_Blocking[AsyncElections]):
    """``client.elections``: the single steps of an election, for a lease that the program renews itself."""

    info = _call(AsyncElections.info)
    acquire = _call(AsyncElections.acquire)
    release = _call(AsyncElections.release)
    proclaim = _call(AsyncElections.proclaim)


class Imports(_Blocking[AsyncImports]):
    """``client.imports``: the steps of ``raftkv import``."""

    send = _call(AsyncImports.send)
    requires_credentials = _call(AsyncImports.requires_credentials)
    change_account = _call(AsyncImports.change_account)


class SnapshotDownload(_Blocking[AsyncSnapshotDownload]):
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

    read = _call(AsyncSnapshotDownload.read)
    close = _call(AsyncSnapshotDownload.close)


class Snapshots(_Blocking[AsyncSnapshots]):
    """``client.snapshots``: downloads of snapshots."""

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
