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
from raftkv.errors import StartError, one_line
from raftkv.server.bootstrap.rules import (
    BootstrapRejected,
    InitialMember,
    RestoredMoment,
    advice,
    common_moment,
    creator_of,
    decode_answer,
    encode_answer,
    lists,
    make_beginning,
    missing,
    own_initial_member,
)
from raftkv.state_machine.engine.restore import choose_unused_revision
from raftkv.storage.bootstrap import NewCluster
from raftkv.storage.identity import NodeIdentity
from raftkv.storage.segment import EXIT_DAMAGED

logger = get_logger(__name__)

Ask = Callable[[str, bytes], Awaitable[bytes]]
"""Sends a question to the initial member at an address, and returns its answer. Raises OSError (including
TimeoutError) or ValueError if there is none within seconds.
"""

MIN_PAUSE_S = 0.05
MAX_PAUSE_S = 1.0


class Waiting(Protocol):
    """A node that doesn't belong to a cluster yet, as its ports show it."""

    @property
    def waiting_for(self) -> Mapping[Any, str]:
        """The name of each thing that delays the node, with the reason."""
        ...

    @property
    def is_ready(self) -> bool:
        """Whether a rolling restart should go on with the next node."""
        ...

    def answer(self, question: bytes) -> bytes | None:
        """Answer another initial member. See ``Bootstrap.answer``."""
        ...


class Rejected(StartError):
    """The cluster exists already, and doesn't accept this node as an initial member."""

    def __init__(self, answer: BootstrapRejected, own: InitialMember, former_ids: Sequence[str] = ()) -> None:
        super().__init__(advice(answer, own, former_ids), EXIT_DAMAGED)
        self.cluster_id = answer.cluster_id


class OtherMoment(Exception):
    """This node must restore ``moment`` to get the same data as the other initial members."""

    def __init__(self, moment: str) -> None:
        super().__init__(moment)
        self.moment = moment


class Bootstrap:
    """Creates the cluster together with the other initial members."""

    def __init__(
        self,
        config: Config,
        identity: NodeIdentity,
        *,
        ask: Ask,
        begin: Callable[[NewCluster], Awaitable[NodeIdentity]],
        new_id: Callable[[], str],
        moment: RestoredMoment | None = None,
        replaces: tuple[str, ...] = (),
    ) -> None:
        """``begin`` makes this node's log begin, durably, and returns its identity in the new cluster.
        ``new_id`` returns a random id. ``moment`` is set if the node has restored a backup by itself.
        ``replaces`` has the clusters that this node belonged to before that restore, newest first. Only the
        creator's list is used, because nodes of 0.3.0 reject new fields in bootstrap messages.
        """
        self._own = own_initial_member(config, identity, moment)
        self._moment = moment
        self._restores_latest = config.restores_latest
        self._addresses = {node: str(at) for node, at in config.cluster.items() if node != config.node_id}
        data = identity.starting_data

        # The ids of the clusters that the restored data comes from.
        self._former_ids = data.cluster_ids if data else ()
        self._replaces = replaces

        self._min_revision = data.min_revision if data else 0
        self._ask = ask
        self._begin = begin
        self._new_id = new_id

        # The last question from each initial member.
        self._heard: dict[NodeId, InitialMember] = {}

        # The initial members that answered the last round of questions.
        self._present: list[InitialMember] = []

        self._woken = asyncio.Event()

        # The new cluster, once this node has been told of it.
        self._told: NewCluster | None = None

        self._asking: asyncio.Future[NewCluster | None] | None = None
        self.waiting_for: dict[NodeId, str] = dict.fromkeys(self._addresses, "not asked yet")
        """For each initial member that delays the creation of the cluster, the reason."""
        self.is_ready = False
        """Whether this node has restored a backup, and waits for members that haven't. A rolling restart
        only tells those to restore once this node is ready."""

    async def run(self) -> NodeIdentity:
        """Return this node's identity when the cluster is created, and its log exists. Raises ``Rejected``
        and ``OtherMoment``.
        """
        pause_s = MIN_PAUSE_S
        while True:
            self._woken.clear()
            beginning = await self._next_beginning()
            if beginning is not None:
                identity = await self._begin(beginning)
                logger.info("Joined the new cluster", cluster_id=beginning.cluster_id)
                return identity
            if not self.waiting_for and creator_of(self._own) == self._own.node:
                return await self._create()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._woken.wait()
            pause_s = min(2 * pause_s, MAX_PAUSE_S)

    def answer(self, question: bytes) -> bytes | None:
        """Return the answer to another initial member, or None if it must ask again. Raises ValueError for an
        invalid question.

        NB: once this node was told how the cluster begins, it must not call itself empty. A creator that has
        lost its disk meanwhile would create a second cluster.
        """
        asked = decode_answer(question)
        heard = self._heard
        if self._told is not None:
            return None
        if isinstance(asked, NewCluster) and self._may_take(asked):
            self._told = asked
            self._woken.set()
            if self._asking is not None:
                self._asking.cancel()
        elif (
            isinstance(asked, InitialMember)
            and asked.node in self._addresses
            and heard.get(asked.node) != asked
        ):
            heard[asked.node] = asked
            self._woken.set()
        return encode_answer(self._own)

    def _may_take(self, beginning: NewCluster) -> bool:
        """Whether the creator's ``beginning`` lists this node, and the data directory from which the creator
        asked last. Otherwise it is a late message from before the creator lost its disk: the creator has
        heard since that this node is empty, and may create another cluster.
        """
        creator = self._heard.get(creator_of(self._own))
        return lists(beginning, self._own) and (creator is None or lists(beginning, creator))

    async def _next_beginning(self) -> NewCluster | None:
        """Ask all other initial members. Return early if one of them reports the new cluster by itself."""
        if self._told is not None:
            return self._told
        self._asking = asyncio.ensure_future(self._ask_all())
        try:
            # NB: awaiting the future directly would raise the same error whether ``answer`` cancels it, or
            # this task is cancelled.
            await asyncio.wait({self._asking})
        finally:
            self._asking.cancel()
        return self._told if self._asking.cancelled() else self._asking.result()

    async def _ask_all(self) -> NewCluster | None:
        question = encode_answer(self._own)
        answers = await asyncio.gather(*(self._ask_one(node, question) for node in self._addresses))
        heard: dict[NodeId, InitialMember | str] = {}
        for node, answer in zip(self._addresses, answers, strict=True):
            if isinstance(answer, BootstrapRejected):
                if answer.cluster_id.startswith(self._own.restore):
                    raise Rejected(answer, self._own, self._former_ids)
                heard[node] = f"it is still in cluster {answer.cluster_id}: restart it with the same options"
            elif isinstance(answer, NewCluster):
                if node != creator_of(self._own) or self._may_take(answer):
                    self._told = answer
                    return answer
                heard[node] = "it has another data directory now"
            elif isinstance(answer, InitialMember) and answer.node != node:
                heard[node] = f"{self._addresses[node]} is another node"
            else:
                heard[node] = answer
        self._present = [answer for answer in heard.values() if isinstance(answer, InitialMember)]
        waiting_for = missing(self._own, heard)
        if waiting_for != self.waiting_for and waiting_for:
            logger.info("Waiting for other members to create the cluster", waiting_for=waiting_for)
        self.waiting_for = waiting_for
        if self._moment is not None:
            self._compare_restores(self._moment)
        return None

    def _compare_restores(self, own: RestoredMoment) -> None:
        """Update ``is_ready``, and raise ``OtherMoment`` if this node must restore another moment."""
        restored = [each for each in self._present if each.restore == self._own.restore]
        self.is_ready = len(restored) < len(self._addresses)
        if self.is_ready:
            return
        if moment := common_moment([self._own, *restored], own, latest=self._restores_latest):
            raise OtherMoment(moment)

    async def _ask_one(
        self, node: NodeId, question: bytes
    ) -> InitialMember | NewCluster | BootstrapRejected | str:
        """Return the answer of ``node``, or the reason why there is none."""
        try:
            return decode_answer(await self._ask(self._addresses[node], question))
        except (OSError, ValueError) as error:
            return one_line(error)

    async def _create(self) -> NodeIdentity:
        min_revision = self._min_revision

        # Another restored cluster may have run, and used revisions, since this directory was restored.
        if min_revision:
            min_revision = max(min_revision, choose_unused_revision(0, time.time()))
        initial_members = [self._own, *self._present]
        cluster_id = self._own.restore + self._new_id()[len(self._own.restore) :]
        beginning = make_beginning(
            initial_members, cluster_id, self._former_ids, min_revision, self._replaces
        )
        identity = await self._begin(beginning)
        # The cluster exists now. An initial member that doesn't receive this will ask any member.
        logger.info(
            "Cluster created", cluster_id=beginning.cluster_id, members=list(self._own.initial_members)
        )
        if self._moment is not None and not self._replaces:
            logger.warning(
                "This node had no data, so it doesn't know which cluster the restore replaces. Restart "
                "clients that have used a later cluster than the backup's, such as that of a previous restore"
            )
        told = encode_answer(beginning)
        await asyncio.gather(*(self._ask_one(node, told) for node in self._addresses))
        return identity
