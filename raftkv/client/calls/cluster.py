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
    """The status of a node, as a dict. It has more fields than these.

    Attributes:
        node: The id of the node.
        version: Its release of raftkv.
        cluster_id: The id of its cluster.
        url: The URL at which clients reach it.
        role: One of ``leader``, ``follower``, ``candidate``, ``pre_candidate`` and ``learner``.
        term: Its current election term.
        leader: The id of the leader, or None if it knows of none.
        leader_url: The client URL of the leader, or None.
        commit_index: The index of the last log entry that it knows to be committed.
        last_applied: The index of the last log entry that it has applied.
        last_index: The index of the last entry in its log.
        revision: The revision of its store.
        keys: The number of keys in its store.
        staleness_ms: How old its data may be, in milliseconds, or None if that is unknown.
        members: The ids of all members.
        voters: The ids of the members that vote.
        learners: The ids of the members that don't vote.
    """

    node: str
    version: str
    cluster_id: str
    url: str
    role: str
    term: int
    leader: str | None
    leader_url: str | None
    commit_index: int
    last_applied: int
    last_index: int
    revision: int
    keys: int
    staleness_ms: int | None
    members: list[str]
    voters: list[str]
    learners: list[str]


class ClusterView(TypedDict, total=False):
    """The cluster as one node sees it, as a dict. It has more fields than these.

    Attributes:
        cluster_id: The id of the cluster.
        node: The id of the node that has responded.
        leader: The id of the leader, or None if the node knows of none.
        leader_url: The client URL of the leader, or None.
        term: The node's current election term.
        members: A dict for each member, with ``node``, ``url``, ``connected``, ``role``, ``lag`` and more.
        quorum: The number of voters that are a majority.
        connected: The number of members that the node can reach, including itself.
        failures_tolerated: How many more voters may fail before the quorum is lost.
        has_quorum: Whether a majority of the voters is reachable.
    """

    cluster_id: str
    node: str
    leader: str | None
    leader_url: str | None
    term: int
    members: list[dict[str, Any]]
    quorum: int
    connected: int
    failures_tolerated: int
    has_quorum: bool


@dataclass(frozen=True, slots=True)
class Member:
    """A member of the cluster.

    Attributes:
        id: The id of the node.
        address: The address of its peer port, as ``HOST:PORT``.
        role: One of ``leader``, ``voter``, ``learner`` and ``leaving``.
        match_index: The index up to which its log is known to match the leader's, or None if unknown.
        lag: The number of committed log entries that it lacks, or None if unknown.
        healthy: Whether it is reachable and working.
        promote: Whether it is a learner that becomes a voter as soon as it has caught up.
        replaces: The id of the member that is removed at that moment, or None.
        rejected: Why the node at its address isn't accepted as this member. It is empty otherwise.
    """

    id: str
    address: str
    role: str
    match_index: int | None
    lag: int | None
    healthy: bool
    promote: bool = False
    replaces: str | None = None
    rejected: str = ""


@dataclass(frozen=True, slots=True)
class Members(Result):
    """The members of the cluster. ``members["n1"]`` returns one of them, or raises ``KeyError``.

    Attributes:
        members: All members.
        leader: The id of the leader, or None if there is none.
        joint: Whether a change of the voters is in progress.
        committed: Whether this list of members is committed.
    """

    members: tuple[Member, ...]
    leader: str | None = None
    joint: bool = False
    committed: bool = False

    def __getitem__(self, node: str) -> Member:
        """Raises ``KeyError``."""
        return {each.id: each for each in self.members}[node]


@dataclass(frozen=True, slots=True)
class SnapshotTaken(Result):
    """A snapshot that a node has written to its disk.

    Attributes:
        index: The index of the last log entry that it includes.
        term: The term of that entry.
        size_bytes: Its size in bytes.
    """

    index: int
    term: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class TransferResult(Result):
    """The result of a leadership transfer.

    Attributes:
        leader: The id of the new leader.
        term: The term in which it leads.
    """

    leader: str
    term: int


class ClusterCalls(Calls):
    async def status(self, *, timeout: Duration | None = None) -> NodeStatus:
        """Read the status of whichever node responds. To ask a particular node, use ``nodes.status``.

        Args:
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            The status, as ``GET /v1/status`` returns it. This needs no quorum.

        Raises:
            Unreachable: No node responded in time.
        """
        return cast(NodeStatus, await self._json(Request("GET", "/v1/status", timed=False), timeout))

    async def cluster(self, *, timeout: Duration | None = None) -> ClusterView:
        """Read the state of all members, as the node that responds sees it.

        Args:
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            The state, as ``GET /v1/cluster`` returns it. This needs no quorum.

        Raises:
            Unreachable: No node responded in time.
        """
        return cast(ClusterView, await self._json(Request("GET", "/v1/cluster", timed=False), timeout))

    async def ready(self, *, timeout: Duration | None = None) -> str:
        """Wait until a node can serve requests, for example while the cluster is starting.

        Args:
            timeout: How long to wait, in seconds. None means the client's timeout.

        Returns:
            The id of a node that is ready.

        Raises:
            NoQuorum: Nodes responded, but none became ready in time.
            Unreachable: No node responded in time.
        """
        try:
            ready = await self._json(Request("GET", "/readyz", timed=False, waits_for_start=True), timeout)
        except RaftkvError as error:
            if error.status != NoQuorum.status:
                raise
            raise NoQuorum("no node is ready to serve requests") from error
        return str(ready["node"])

    async def transfer(self, to: str | None = None, *, timeout: Duration | None = None) -> TransferResult:
        """Transfer leadership to another voter. This needs the permission ``admin``.

        Args:
            to: The id of the new leader. None means the most up-to-date follower.
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            The new leader and its term.

        Raises:
            NoSuccessor: That node, or every other voter, can't take over now.
            RaftkvError: The call failed for another reason. Its ``outcome`` says whether it may have been
                applied.
        """
        request = json_request(
            "POST", "/v1/cluster/leader", {} if to is None else {"id": to}, repeatable=False
        )
        return read(TransferResult, await self._json(request, timeout))

    # -- members ---------------------------------------------------------------------------------------------

    async def members(self, *, timeout: Duration | None = None) -> Members:
        """List the members of the cluster.

        Args:
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            The members, as the node that responds sees them.

        Raises:
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
        """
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
        """Add a node to the cluster. It starts as a learner, which doesn't vote.

        All changes of the members need the permission ``admin``, and are safe to repeat. See
        docs/operations/members.md for the whole procedure.

        Args:
            node: The id of the new node: 1 to 64 letters, digits, dots, underscores and hyphens.
            address: The address of its peer port, as ``HOST:PORT``.
            promote: Whether it becomes a voter as soon as it has caught up.
            force: Whether to make the change even if too few voters would be reachable afterwards.
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            The members after the change. The call doesn't wait for the node to catch up.

        Raises:
            ChangeRefused: The change is unsafe or impossible now. The message says why.
            RaftkvError: The call failed for another reason. Its ``outcome`` says whether it may have been
                applied.
        """
        document = {"id": node, "address": address, "promote": promote, "force": force}
        return await self._members(json_request("POST", _MEMBERS, document), timeout)

    async def replace_member(
        self, node: str, new: str, address: str, *, force: bool = False, timeout: Duration | None = None
    ) -> Members:
        """Replace a member. Once the new node has caught up, it becomes a voter and the old one is removed.

        Args:
            node: The id of the member that is replaced.
            new: The id of the new node.
            address: The address of the new node's peer port, as ``HOST:PORT``.
            force: Whether to make the change even if too few voters would be reachable afterwards.
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            The members, with the new node as a learner. The call doesn't wait for it to catch up.

        Raises:
            ChangeRefused: The change is unsafe or impossible now. The message says why.
            RaftkvError: The call failed for another reason. Its ``outcome`` says whether it may have been
                applied.
        """
        document = {"id": new, "address": address, "promote": True, "replaces": node, "force": force}
        return await self._members(json_request("POST", _MEMBERS, document), timeout)

    async def promote_member(
        self, node: str, *, force: bool = False, timeout: Duration | None = None
    ) -> Members:
        """Make a learner that has caught up a voter.

        Args:
            node: The id of the learner.
            force: Whether to make the change even if too few voters would be reachable afterwards.
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            The members after the change.

        Raises:
            ChangeRefused: The change is unsafe or impossible now. The message says why.
            RaftkvError: The call failed for another reason. Its ``outcome`` says whether it may have been
                applied.
        """
        path = name_path(_MEMBERS, node, "promote")
        return await self._members(Request("POST", path, query_of(force=flag(force))), timeout)

    async def remove_member(
        self, node: str, *, force: bool = False, timeout: Duration | None = None
    ) -> Members:
        """Remove a member from the cluster. Its process exits when it learns of this.

        Args:
            node: The id of the member.
            force: Whether to make the change even if too few voters would be reachable afterwards.
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            The members after the change.

        Raises:
            ChangeRefused: The change is unsafe or impossible now. The message says why.
            RaftkvError: The call failed for another reason. Its ``outcome`` says whether it may have been
                applied.
        """
        return await self._members(
            Request("DELETE", name_path(_MEMBERS, node), query_of(force=flag(force))), timeout
        )

    async def move_member(self, node: str, address: str, *, timeout: Duration | None = None) -> Members:
        """Change the address at which the other nodes reach a member.

        Args:
            node: The id of the member.
            address: The new address of its peer port, as ``HOST:PORT``.
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            The members after the change.

        Raises:
            ChangeRefused: The change is unsafe or impossible now. The message says why.
            RaftkvError: The call failed for another reason. Its ``outcome`` says whether it may have been
                applied.
        """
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
        """Make the node that responds write a snapshot to its disk. This needs the permission ``admin``.

        Args:
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            The position of the snapshot in the log, and its size.

        Raises:
            SnapshotFailed: The node couldn't write it.
            TimedOut: It wasn't on disk in time. The node continues to write it.
        """
        document = await self._json(Request("POST", "/v1/snapshot", is_patient=True), timeout)
        return read(SnapshotTaken, document, size_bytes=document.get("bytes", 0))

    async def backup(self, *, timeout: Duration | None = None) -> AsyncGenerator[bytes]:
        """Download a backup for ``raftkv restore``. This needs the permission ``admin``.

        Args:
            timeout: The time limit in seconds until the first bytes arrive. None means the client's.

        Yields:
            The pieces of the backup. Write them to a file, in this order.

        Raises:
            Unreachable: The connection broke, or was silent for 30 seconds. What you have received is not a
                backup.
            CrossShard: The store is sharded. Use the command ``raftkv backup``, which saves all groups.
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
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
