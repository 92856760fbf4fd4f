"""An initial member's part in creating the cluster: it asks the others, answers them, and starts with them.
The rules are in ``rules.py``.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Protocol

from raftkv.base.logs import get_logger
from raftkv.config import Config
from raftkv.consensus.types import NodeId
from raftkv.errors import FatalNodeError, format_one_line
from raftkv.server.bootstrap.rules import (
    BootstrapRejected,
    InitialMember,
    RestorePoint,
    build_local_member,
    build_new_cluster,
    choose_common_restore_time,
    cluster_creator_id,
    decode_bootstrap_message,
    encode_bootstrap_message,
    find_blocking_members,
    format_rejection_advice,
    is_listed_in_cluster,
)
from raftkv.state_machine.engine.restore import choose_unused_revision
from raftkv.storage.bootstrap import InitialClusterState
from raftkv.storage.identity import NodeIdentity
from raftkv.storage.segment import EXIT_CORRUPT

logger = get_logger(__name__)

QueryMember = Callable[[str, bytes], Awaitable[bytes]]
"""Sends a question to the initial member at an address, and returns its answer. Raises OSError (including
TimeoutError) or ValueError if there is none within seconds.
"""

MIN_BACKOFF_S = 0.05
MAX_BACKOFF_S = 1.0


class BootstrapPhase(Protocol):
    """A node that doesn't belong to a cluster yet, as its ports show it."""

    @property
    def waiting_for(self) -> Mapping[Any, str]:
        """The name of each thing that delays the node, with the reason."""
        ...

    @property
    def is_ready(self) -> bool:
        """Whether a rolling restart should go on with the next node."""
        ...

    def handle_bootstrap_request(self, request: bytes) -> bytes | None:
        """Answer another initial member. See ``ClusterBootstrap.handle_bootstrap_request``."""
        ...


class ClusterExistsError(FatalNodeError):
    """The cluster exists already, and doesn't accept this node as an initial member."""

    def __init__(self, answer: BootstrapRejected, own: InitialMember, former_ids: Sequence[str] = ()) -> None:
        super().__init__(format_rejection_advice(answer, own, former_ids), EXIT_CORRUPT)
        self.cluster_id = answer.cluster_id


class RestorePointMismatch(Exception):
    """This node must restore ``moment`` to get the same data as the other initial members."""

    def __init__(self, moment: str) -> None:
        super().__init__(moment)
        self.restore_time = moment


class ClusterBootstrap:
    """Creates the cluster together with the other initial members."""

    def __init__(
        self,
        config: Config,
        identity: NodeIdentity,
        *,
        query_member: QueryMember,
        create_log: Callable[[InitialClusterState], Awaitable[NodeIdentity]],
        new_id: Callable[[], str],
        restore_point: RestorePoint | None = None,
        replaces: tuple[str, ...] = (),
    ) -> None:
        """``create_log`` makes this node's log begin, durably, and returns its identity in the new cluster.
        ``new_id`` returns a random id. ``moment`` is set if the node has restored a backup by itself.
        ``replaces`` has the clusters that this node belonged to before that restore, newest first. Only the
        creator's list is used, because nodes of 0.3.0 reject new fields in bootstrap messages.
        """
        self._local_member = build_local_member(config, identity, restore_point)
        self._restore_point = restore_point
        self._restores_latest = config.restores_latest
        self._addresses = {node: str(at) for node, at in config.cluster.items() if node != config.node_id}
        data = identity.starting_data

        # The ids of the clusters that the restored data comes from.
        self._former_ids = data.cluster_ids if data else ()
        self._replaced_ids = replaces

        self._min_revision = data.min_revision if data else 0
        self._send_request = query_member
        self._create_log = create_log
        self._new_id = new_id

        # The last question from each initial member.
        self._last_requests: dict[NodeId, InitialMember] = {}

        # The initial members that answered the last round of questions.
        self._responding_members: list[InitialMember] = []

        self._wakeup = asyncio.Event()

        # The new cluster, once this node has been told of it.
        self._announced_cluster: InitialClusterState | None = None

        self._pending_poll: asyncio.Future[InitialClusterState | None] | None = None
        self.waiting_for: dict[NodeId, str] = dict.fromkeys(self._addresses, "not asked yet")
        """For each initial member that delays the creation of the cluster, the reason."""
        self.is_ready = False
        """Whether this node has restored a backup, and waits for members that haven't. A rolling restart
        only tells those to restore once this node is ready."""

    async def run(self) -> NodeIdentity:
        """Return this node's identity when the cluster is created, and its log exists. Raises ``ClusterExistsError``
        and ``RestorePointMismatch``.
        """
        pause_s = MIN_BACKOFF_S
        while True:
            self._wakeup.clear()
            beginning = await self._poll_for_new_cluster()
            if beginning is not None:
                identity = await self._create_log(beginning)
                logger.info("Joined the new cluster", cluster_id=beginning.cluster_id)
                return identity
            if not self.waiting_for and cluster_creator_id(self._local_member) == self._local_member.node:
                return await self._create_cluster()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._wakeup.wait()
            pause_s = min(2 * pause_s, MAX_BACKOFF_S)

    def handle_bootstrap_request(self, request: bytes) -> bytes | None:
        """Return the answer to another initial member, or None if it must ask again. Raises ValueError for an
        invalid question.

        NB: once this node was told how the cluster begins, it must not call itself empty. A creator that has
        lost its disk meanwhile would create a second cluster.
        """
        asked = decode_bootstrap_message(request)
        heard = self._last_requests
        if self._announced_cluster is not None:
            return None
        if isinstance(asked, InitialClusterState) and self._can_accept_cluster(asked):
            self._announced_cluster = asked
            self._wakeup.set()
            if self._pending_poll is not None:
                self._pending_poll.cancel()
        elif (
            isinstance(asked, InitialMember)
            and asked.node in self._addresses
            and heard.get(asked.node) != asked
        ):
            heard[asked.node] = asked
            self._wakeup.set()
        return encode_bootstrap_message(self._local_member)

    def _can_accept_cluster(self, beginning: InitialClusterState) -> bool:
        """Whether the creator's ``beginning`` lists this node, and the data directory from which the creator
        asked last. Otherwise it is a late message from before the creator lost its disk: the creator has
        heard since that this node is empty, and may create another cluster.
        """
        creator = self._last_requests.get(cluster_creator_id(self._local_member))
        return is_listed_in_cluster(beginning, self._local_member) and (
            creator is None or is_listed_in_cluster(beginning, creator)
        )

    async def _poll_for_new_cluster(self) -> InitialClusterState | None:
        """Ask all other initial members. Return early if one of them reports the new cluster by itself."""
        if self._announced_cluster is not None:
            return self._announced_cluster
        self._pending_poll = asyncio.ensure_future(self._query_all_members())
        try:
            # NB: awaiting the future directly would raise the same error whether ``answer`` cancels it, or
            # this task is cancelled.
            await asyncio.wait({self._pending_poll})
        finally:
            self._pending_poll.cancel()
        return self._announced_cluster if self._pending_poll.cancelled() else self._pending_poll.result()

    async def _query_all_members(self) -> InitialClusterState | None:
        question = encode_bootstrap_message(self._local_member)
        answers = await asyncio.gather(*(self._query_member(node, question) for node in self._addresses))
        heard: dict[NodeId, InitialMember | str] = {}
        for node, answer in zip(self._addresses, answers, strict=True):
            if isinstance(answer, BootstrapRejected):
                if answer.cluster_id.startswith(self._local_member.restore):
                    raise ClusterExistsError(answer, self._local_member, self._former_ids)
                heard[node] = f"it is still in cluster {answer.cluster_id}: restart it with the same options"
            elif isinstance(answer, InitialClusterState):
                if node != cluster_creator_id(self._local_member) or self._can_accept_cluster(answer):
                    self._announced_cluster = answer
                    return answer
                heard[node] = "it has another data directory now"
            elif isinstance(answer, InitialMember) and answer.node != node:
                heard[node] = f"{self._addresses[node]} is another node"
            else:
                heard[node] = answer
        self._responding_members = [answer for answer in heard.values() if isinstance(answer, InitialMember)]
        waiting_for = find_blocking_members(self._local_member, heard)
        if waiting_for != self.waiting_for and waiting_for:
            logger.info("Waiting for other members to create the cluster", waiting_for=waiting_for)
        self.waiting_for = waiting_for
        if self._restore_point is not None:
            self._compare_restore_points(self._restore_point)
        return None

    def _compare_restore_points(self, own: RestorePoint) -> None:
        """Update ``is_ready``, and raise ``RestorePointMismatch`` if this node must restore another moment."""
        restored = [each for each in self._responding_members if each.restore == self._local_member.restore]
        self.is_ready = len(restored) < len(self._addresses)
        if self.is_ready:
            return
        if moment := choose_common_restore_time(
            [self._local_member, *restored], own, latest=self._restores_latest
        ):
            raise RestorePointMismatch(moment)

    async def _query_member(
        self, node: NodeId, question: bytes
    ) -> InitialMember | InitialClusterState | BootstrapRejected | str:
        """Return the answer of ``node``, or the reason why there is none."""
        try:
            return decode_bootstrap_message(await self._send_request(self._addresses[node], question))
        except (OSError, ValueError) as error:
            return format_one_line(error)

    async def _create_cluster(self) -> NodeIdentity:
        min_revision = self._min_revision

        # Another restored cluster may have run, and used revisions, since this directory was restored.
        if min_revision:
            min_revision = max(min_revision, choose_unused_revision(0, time.time()))
        initial_members = [self._local_member, *self._responding_members]
        cluster_id = self._local_member.restore + self._new_id()[len(self._local_member.restore) :]
        beginning = build_new_cluster(
            initial_members, cluster_id, self._former_ids, min_revision, self._replaced_ids
        )
        identity = await self._create_log(beginning)
        # The cluster exists now. An initial member that doesn't receive this will ask any member.
        logger.info(
            "Cluster created",
            cluster_id=beginning.cluster_id,
            members=list(self._local_member.initial_members),
        )
        if self._restore_point is not None and not self._replaced_ids:
            logger.warning(
                "This node had no data, so it doesn't know which cluster the restore replaces. Restart "
                "clients that have used a later cluster than the backup's, such as that of a previous restore"
            )
        told = encode_bootstrap_message(beginning)
        await asyncio.gather(*(self._query_member(node, told) for node in self._addresses))
        return identity
