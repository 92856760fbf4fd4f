"""The cluster itself: members, leader, status of nodes, snapshots and backups."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import closing
from dataclasses import dataclass
from typing import Any, TypedDict, cast

from raftkv.base.cluster_id import SNAPSHOT_GROUP
from raftkv.base.durations import Duration
from raftkv.client.encoding import name_path
from raftkv.client.errors import BadAnswer
from raftkv.client.http.caller import Calls
from raftkv.client.requests import Request, flag, json_request, query_of
from raftkv.client.results import Result, read
from raftkv.errors import CrossShard, NoQuorum, RaftkvError

_MEMBERS = "/v1/cluster/members"
_STALL_S = 30.0


class NodeStatus(TypedDict, total=False):
    """Status of a node. There are more fields."""

    node: str
    version: str
    cluster_id: str
    url: str
    role: str  # leader, follower, candidate, pre_candidate, learner
    term: int
    leader: str | None
    leader_url: str | None
    commit_index: int
    last_applied: int
    last_index: int
    revision: int
    keys: int
    staleness_ms: int | None  # how old its state may be; None: unknown
    members: list[str]
    voters: list[str]
    learners: list[str]


class ClusterView(TypedDict, total=False):
    """The cluster as one node sees it. There are more fields."""

    cluster_id: str
    node: str  # the one that responds
    leader: str | None
    leader_url: str | None
    term: int
    members: list[dict[str, Any]]  # each with node, url, connected, role, last_applied, lag, votes, ...
    quorum: int
    connected: int
    failures_tolerated: int  # number of further failures that are tolerated
    has_quorum: bool


@dataclass(frozen=True, slots=True)
class Member:
    id: str
    address: str  # of its peer port
    role: str  # leader, voter, learner, leaving
    match_index: int | None  # up to this log entry, its log is known to match the leader's
    lag: int | None  # number of committed entries that it lacks
    healthy: bool
    promote: bool = False  # a learner that votes as soon as it has caught up
    replaces: str | None = None  # the member that is removed then
    rejected: str = ""  # why the node at its address isn't accepted as this member


@dataclass(frozen=True, slots=True)
class Members(Result):
    members: tuple[Member, ...]
    leader: str | None = None
    joint: bool = False  # a change of voters is in progress
    committed: bool = False

    def __getitem__(self, node: str) -> Member:
        """Raises ``KeyError``."""
        return {each.id: each for each in self.members}[node]


@dataclass(frozen=True, slots=True)
class SnapshotTaken(Result):
    """``index`` and ``term`` of the last log entry that it includes."""

    index: int
    term: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class TransferResult(Result):
    """The new ``leader``, and its ``term``."""

    leader: str
    term: int


class ClusterCalls(Calls):
    async def status(self, *, timeout: Duration | None = None) -> NodeStatus:
        """Status of the node that responds, as in ``GET /v1/status``."""
        return cast(NodeStatus, await self._json(Request("GET", "/v1/status", timed=False), timeout))

    async def cluster(self, *, timeout: Duration | None = None) -> ClusterView:
        """All members as one node sees them, as in ``GET /v1/cluster``."""
        return cast(ClusterView, await self._json(Request("GET", "/v1/cluster", timed=False), timeout))

    async def ready(self, *, timeout: Duration | None = None) -> str:
        """A node that can serve requests now. Waits for a cluster that is still starting. Raises ``NoQuorum``
        or ``Unreachable`` if no node is ready in time.
        """
        try:
            ready = await self._json(Request("GET", "/readyz", timed=False, waits_for_start=True), timeout)
        except RaftkvError as error:
            if error.status != NoQuorum.status:
                raise
            raise NoQuorum("no node is ready to serve requests") from error
        return str(ready["node"])

    async def transfer(self, to: str | None = None, *, timeout: Duration | None = None) -> TransferResult:
        """Transfer leadership to ``to``, or to the most up-to-date follower. Returns the new leader."""
        request = json_request(
            "POST", "/v1/cluster/leader", {} if to is None else {"id": to}, repeatable=False
        )
        return read(TransferResult, await self._json(request, timeout))

    # -- members ---------------------------------------------------------------------------------------------

    async def members(self, *, timeout: Duration | None = None) -> Members:
        """The members, as the node that responds sees them."""
        return await self._members(Request("GET", _MEMBERS), timeout)

    async def add_member(
        self,
        node: str,
        address: str,
        *,
        promote: bool = True,
        force: bool = False,
        timeout: Duration | None = None,
    ) -> Members:
        """Add ``node``, whose peer port is at ``address``. It starts as a learner, and becomes a voter once
        it has caught up, unless ``promote`` is False.

        Raises ``ChangeRefused``, like all membership changes, if too few voters would be reachable
        afterwards. ``force`` skips this check.
        """
        document = {"id": node, "address": address, "promote": promote, "force": force}
        return await self._members(json_request("POST", _MEMBERS, document), timeout)

    async def replace_member(
        self, node: str, new: str, address: str, *, force: bool = False, timeout: Duration | None = None
    ) -> Members:
        """Replace ``node`` by ``new``, whose peer port is at ``address``: once ``new`` has caught up, it
        becomes a voter and ``node`` is removed.
        """
        document = {"id": new, "address": address, "promote": True, "replaces": node, "force": force}
        return await self._members(json_request("POST", _MEMBERS, document), timeout)

    async def promote_member(
        self, node: str, *, force: bool = False, timeout: Duration | None = None
    ) -> Members:
        """Make ``node``, a learner that has caught up, a voter."""
        path = name_path(_MEMBERS, node, "promote")
        return await self._members(Request("POST", path, query_of(force=flag(force))), timeout)

    async def remove_member(
        self, node: str, *, force: bool = False, timeout: Duration | None = None
    ) -> Members:
        """Remove ``node``. Its process exits when it learns of this."""
        return await self._members(
            Request("DELETE", name_path(_MEMBERS, node), query_of(force=flag(force))), timeout
        )

    async def move_member(self, node: str, address: str, *, timeout: Duration | None = None) -> Members:
        """Change the address of ``node``'s peer port."""
        return await self._members(
            json_request("PUT", name_path(_MEMBERS, node), {"address": address}), timeout
        )

    async def _members(self, request: Request, timeout: Duration | None) -> Members:
        # NB: changes have no idempotency key: repeating one that is already made succeeds.
        document = await self._json(request, timeout)
        if "members" not in document:
            raise BadAnswer("the response does not list the members: is this a raftkv node?")
        return read(Members, document, members=tuple(read(Member, each) for each in document["members"]))

    # -- snapshots -------------------------------------------------------------------------------------------

    async def take_snapshot(self, *, timeout: Duration | None = None) -> SnapshotTaken:
        """Write a snapshot to the disk of the node that responds. Raises ``SnapshotFailed``, or ``TimedOut``
        if it isn't durable in time. In that case, the node continues.
        """
        document = await self._json(Request("POST", "/v1/snapshot", is_patient=True), timeout)
        return read(SnapshotTaken, document, size_bytes=document.get("bytes", 0))

    async def backup(self, *, timeout: Duration | None = None) -> AsyncGenerator[bytes]:
        """A backup for ``raftkv restore``, in pieces. Raises ``Unreachable`` if the connection breaks; what
        was received is not a backup then. Raises ``CrossShard`` for a sharded store: use ``raftkv backup``.
        """
        request = Request("GET", "/v1/snapshot")
        _, response, first = await self._caller.download(request, stall_s=_STALL_S, timeout=timeout)
        with closing(response):
            if group := response.headers.get(SNAPSHOT_GROUP.lower()):
                raise CrossShard(
                    f"the store is sharded, and this backup would only contain group {group}. Use the "
                    "command raftkv backup, which saves all groups"
                )
            yield first
            async for piece in response.pieces:
                yield piece
