"""The blocking versions of ``client.txn()``, ``client.users`` and the other groups of calls."""

from __future__ import annotations

from raftkv.base.durations import Duration
from raftkv.client.async_client import AsyncTxnBuilder
from raftkv.client.calls.accounts import AsyncRoles, AsyncTokens, AsyncUsers
from raftkv.client.calls.backups import AsyncSnapshotDownload, AsyncSnapshots
from raftkv.client.calls.history import AsyncHistory
from raftkv.client.calls.imports import AsyncImports
from raftkv.client.calls.locks import AsyncElections, AsyncLocks
from raftkv.client.calls.nodes import AsyncNodes
from raftkv.client.calls.shards import AsyncShards
from raftkv.client.operations import TxnParts
from raftkv.client.requests import Replicated
from raftkv.client.results import TxnResult
from raftkv.client.sync.runner import Runner
from raftkv.client.sync.wrapper import Wrapper, blocking


class TxnBuilder(TxnParts):
    """A transaction that is being built. Get one from ``Client.txn``."""

    def __init__(self, runner: Runner, inner: AsyncTxnBuilder) -> None:
        super().__init__()
        self._runner = runner
        self._calls = inner._calls

    def commit(
        self,
        *,
        replicated: Replicated = "majority",
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> TxnResult:
        return self._runner.run(
            self._calls.commit(
                self.txn, replicated=replicated, idempotency_key=idempotency_key, timeout=timeout
            )
        )

    commit.__doc__ = AsyncTxnBuilder.commit.__doc__


class History(Wrapper[AsyncHistory]):
    """``client.history``: earlier versions of keys, and rollbacks.

    A *moment* is a ``datetime``, an age as a ``timedelta``, a revision, or text such as ``"10m"`` or
    ``"2026-12-27 09:00"``. A time without a zone is in this machine's.
    """

    versions = blocking(AsyncHistory.versions)
    deleted = blocking(AsyncHistory.deleted)
    diff = blocking(AsyncHistory.diff)
    rollback = blocking(AsyncHistory.rollback)
    purge = blocking(AsyncHistory.purge)


class Users(Wrapper[AsyncUsers]):
    """``client.users``: who may use the cluster."""

    list = blocking(AsyncUsers.list)
    get = blocking(AsyncUsers.get)
    set = blocking(AsyncUsers.set)
    delete = blocking(AsyncUsers.delete)
    require_credentials = blocking(AsyncUsers.require_credentials)


class Roles(Wrapper[AsyncRoles]):
    """``client.roles``: what users may do."""

    list = blocking(AsyncRoles.list)
    get = blocking(AsyncRoles.get)
    set = blocking(AsyncRoles.set)
    grant = blocking(AsyncRoles.grant)
    revoke = blocking(AsyncRoles.revoke)
    delete = blocking(AsyncRoles.delete)


class Tokens(Wrapper[AsyncTokens]):
    """``client.tokens``: the access tokens with which programs authenticate."""

    list = blocking(AsyncTokens.list)
    create = blocking(AsyncTokens.create)
    delete = blocking(AsyncTokens.delete)


class Shards(Wrapper[AsyncShards]):
    """``client.shards``: the groups of a sharded store, and the moves between them."""

    table = blocking(AsyncShards.table)
    poll = blocking(AsyncShards.poll)
    add_group = blocking(AsyncShards.add_group)
    remove_group = blocking(AsyncShards.remove_group)
    rebalance = blocking(AsyncShards.rebalance)
    move = blocking(AsyncShards.move)
    abort = blocking(AsyncShards.abort)
    confirm = blocking(AsyncShards.confirm)


class Nodes(Wrapper[AsyncNodes]):
    """``client.nodes``: the state of the nodes."""

    status = blocking(AsyncNodes.status)
    urls = blocking(AsyncNodes.urls)
    health = blocking(AsyncNodes.health)
    activity = blocking(AsyncNodes.activity)


class Locks(Wrapper[AsyncLocks]):
    """``client.locks``: the single steps of a lock, for a lease that the program renews itself."""

    acquire = blocking(AsyncLocks.acquire)
    release = blocking(AsyncLocks.release)


class Elections(Wrapper[AsyncElections]):
    """``client.elections``: the single steps of an election, for a lease that the program renews itself."""

    info = blocking(AsyncElections.info)
    acquire = blocking(AsyncElections.acquire)
    release = blocking(AsyncElections.release)
    proclaim = blocking(AsyncElections.proclaim)


class Imports(Wrapper[AsyncImports]):
    """``client.imports``: the steps of ``raftkv import``."""

    send = blocking(AsyncImports.send)
    requires_credentials = blocking(AsyncImports.requires_credentials)
    change_account = blocking(AsyncImports.change_account)


class SnapshotDownload(Wrapper[AsyncSnapshotDownload]):
    """A snapshot that is still arriving. Read it to its end, and close it.

    Attributes:
        endpoint: The node that sends it.
        cluster_id: The cluster of that node.
        group: In a sharded store, the only group that the snapshot contains. Otherwise None.
        keys: The number of keys that the node has announced, or None.
    """

    def __init__(self, runner: Runner, inner: AsyncSnapshotDownload) -> None:
        super().__init__(runner, inner)
        self.endpoint = inner.endpoint
        self.cluster_id = inner.cluster_id
        self.group = inner.group
        self.keys = inner.keys

    read = blocking(AsyncSnapshotDownload.read)
    close = blocking(AsyncSnapshotDownload.close)


class Snapshots(Wrapper[AsyncSnapshots]):
    """``client.snapshots``: downloads of snapshots, and of the log that follows them."""

    read_log = blocking(AsyncSnapshots.read_log)
    download = blocking(AsyncSnapshots.download, SnapshotDownload)
