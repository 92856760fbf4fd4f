"""Creates a new cluster from its initial members, the nodes listed in ``--cluster``.

For example, with the members n1, n2 and n3:

- Each member polls the other two. Polls and responses describe their sender
  (``InitialMemberMessage``).
- n1 has the lowest id, so it is the creator. It waits until all three have no data, or the same backup.
- n1 writes the first log entries, and then announces the new cluster (``InitialClusterState``) to n2 and n3.
- If n3 misses the announcement, it gets the cluster in response to a later poll.

See ``rules.py`` for the decision logic and the safety argument.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Protocol

from raftkv.base.exit_codes import EXIT_CORRUPT
from raftkv.base.logs import get_logger
from raftkv.config import Config
from raftkv.consensus.types import NodeId
from raftkv.errors import FatalNodeError, format_error_line
from raftkv.server.bootstrap.rules import (
    BootstrapRejected,
    InitialMemberMessage,
    RestorePoint,
    build_initial_cluster_state,
    build_local_member_info,
    choose_common_restore_time,
    cluster_creator_id,
    decode_bootstrap_message,
    encode_bootstrap_message,
    find_blocking_members,
    format_rejection_advice,
    may_accept_initial_state,
)
from raftkv.state_machine.engine.restore import choose_unused_revision
from raftkv.storage.bootstrap import InitialClusterState
from raftkv.storage.identity import NodeIdentity

logger = get_logger(__name__)

BootstrapRequestSender = Callable[[str, bytes], Awaitable[bytes]]
"""A function that sends a request to the initial member at an address, and returns the response.

Raises OSError (including TimeoutError) or ValueError if no response arrives within a few seconds.
"""

# Why a poll yielded no description of a peer, as text for the operator.
_FailureReason = str

MIN_BACKOFF_S = 0.05
MAX_BACKOFF_S = 1.0


class BootstrapParticipant(Protocol):
    """The interface that a node exposes to peers, clients and probes before it belongs to a cluster.

    Implemented by ``ClusterBootstrap`` and ``restoring.RestoringParticipant``.
    """

    @property
    def waiting_for(self) -> Mapping[Any, str]:
        """The members (or the backup) that the node is waiting for, each mapped to the reason."""
        ...

    @property
    def is_ready(self) -> bool:
        """Whether readiness probes should pass, so that a rolling restart proceeds to the next node."""
        ...

    def handle_bootstrap_request(self, request: bytes) -> bytes | None:
        """Respond to another initial member. See ``ClusterBootstrap.handle_bootstrap_request``."""
        ...


class ClusterExistsError(FatalNodeError):
    """The cluster already exists, and has rejected this node as an initial member."""

    def __init__(
        self,
        rejection: BootstrapRejected,
        local_member: InitialMemberMessage,
        ancestor_cluster_ids: Sequence[str] = (),
    ) -> None:
        super().__init__(format_rejection_advice(rejection, local_member, ancestor_cluster_ids), EXIT_CORRUPT)
        self.cluster_id = rejection.cluster_id


class RestorePointMismatchError(Exception):
    """This node must restore the backup at ``restore_time`` to match the other initial members' data."""

    def __init__(self, restore_time: str) -> None:
        super().__init__(restore_time)
        self.restore_time = restore_time


class ClusterBootstrap:
    """Creates the cluster together with the other initial members."""

    def __init__(
        self,
        config: Config,
        identity: NodeIdentity,
        *,
        send_request: BootstrapRequestSender,
        create_log: Callable[[InitialClusterState], Awaitable[NodeIdentity]],
        generate_id: Callable[[], str],
        restore_point: RestorePoint | None = None,
        replaced_cluster_ids: tuple[str, ...] = (),
    ) -> None:
        """Prepare the bootstrap without starting it.

        Args:
            create_log: Durably initializes this node's log, and returns its identity in the new cluster.
            generate_id: Returns a random id.
            restore_point: Set if the node restored a backup at startup.
            replaced_cluster_ids: The clusters that the node belonged to before that restore, newest first.
                Only the creator's list is used: bootstrap messages have no field for it.
        """
        self._local_member = build_local_member_info(config, identity, restore_point)
        self._peer_addresses = {
            node: str(address) for node, address in config.cluster.items() if node != config.node_id
        }
        self._creator_id = cluster_creator_id(self._local_member)
        self._send_request = send_request
        self._create_log = create_log
        self._generate_id = generate_id

        # The following fields matter only if the node starts from a restored backup.
        restored_data = identity.starting_data
        self._restore_point = restore_point
        self._restores_to_end_of_backup = config.restores_latest
        self._ancestor_cluster_ids = restored_data.cluster_ids if restored_data else ()
        self._replaced_cluster_ids = replaced_cluster_ids
        # The lowest revision at which the restored data may start, or 0 to keep its revision.
        self._min_revision = restored_data.min_revision if restored_data else 0

        # Each peer's description, from the latest poll that it sent to this node.
        self._received_descriptions: dict[NodeId, InitialMemberMessage] = {}

        # The initial members that responded to the latest poll.
        self._responding_peers: list[InitialMemberMessage] = []

        self._wakeup = asyncio.Event()

        # The new cluster, once another member has reported it.
        self._announced_cluster: InitialClusterState | None = None

        self._pending_poll: asyncio.Future[InitialClusterState | None] | None = None
        self.waiting_for: dict[NodeId, str] = dict.fromkeys(self._peer_addresses, "not contacted yet")
        """The initial members that are blocking the bootstrap, each mapped to the reason."""
        self.is_ready = False
        """Whether this node has restored a backup and is waiting for members that haven't.

        The node must report ready in that state, or a rolling restart would never reach those members to make
        them restore.
        """

    async def run(self) -> NodeIdentity:
        """Wait until the cluster is created and the local log is initialized. Return this node's identity.

        Raises ``ClusterExistsError`` or ``RestorePointMismatchError``.
        """
        backoff_s = MIN_BACKOFF_S
        while True:
            self._wakeup.clear()
            new_cluster = await self._poll_for_new_cluster()
            if new_cluster is not None:
                identity = await self._create_log(new_cluster)
                logger.info("Joined the new cluster", cluster_id=new_cluster.cluster_id)
                return identity
            if self._local_member.node == self._creator_id and not self.waiting_for:
                return await self._create_cluster()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(backoff_s):
                    await self._wakeup.wait()
            backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)

    def handle_bootstrap_request(self, request: bytes) -> bytes | None:
        """Handle another initial member's poll, or the creator's announcement of the new cluster.

        Return this node's encoded description, or None if the sender must retry. Once this node has learned
        of the new cluster, it must not describe itself as empty. Otherwise, a creator that has since lost its
        disk would create a second cluster.

        Raises ValueError for an invalid request.
        """
        message = decode_bootstrap_message(request)
        if self._announced_cluster is not None:
            return None
        if isinstance(message, InitialClusterState) and self._is_announcement_current(message):
            self._announced_cluster = message
            self._wakeup.set()
            if self._pending_poll is not None:
                self._pending_poll.cancel()
        elif isinstance(message, InitialMemberMessage) and message.node in self._peer_addresses:
            is_new_description = self._received_descriptions.get(message.node) != message
            if is_new_description:
                # The sender has started or changed, so poll again without waiting for the backoff.
                self._received_descriptions[message.node] = message
                self._wakeup.set()
        return encode_bootstrap_message(self._local_member)

    def _is_announcement_current(self, new_cluster: InitialClusterState) -> bool:
        """Return whether ``new_cluster`` is valid for this node's directory, and the creator's if known.

        This rejects outdated announcements. Suppose that the creator announces a cluster from directory A,
        loses its disk, and polls from directory B. This node responds that it is empty, so the creator may
        create another cluster. If the announcement from A arrives only now, it must not be accepted.
        """
        creator = self._received_descriptions.get(self._creator_id)
        if not may_accept_initial_state(new_cluster, self._local_member):
            return False
        return creator is None or may_accept_initial_state(new_cluster, creator)

    async def _poll_for_new_cluster(self) -> InitialClusterState | None:
        """Poll the other initial members once, and return the new cluster, or None if none is reported.

        An incoming announcement of the cluster ends the poll early.
        """
        if self._announced_cluster is not None:
            return self._announced_cluster
        self._pending_poll = asyncio.ensure_future(self._poll_peers())
        try:
            # Don't await the future directly: cancellation of the poll by ``handle_bootstrap_request`` would
            # be indistinguishable from cancellation of this task.
            await asyncio.wait({self._pending_poll})
        finally:
            self._pending_poll.cancel()
        return self._announced_cluster if self._pending_poll.cancelled() else self._pending_poll.result()

    async def _poll_peers(self) -> InitialClusterState | None:
        """Return the new cluster if a member reports it. Otherwise, update ``waiting_for`` and ``is_ready``.

        Raises ``ClusterExistsError`` or ``RestorePointMismatchError``.
        """
        request = encode_bootstrap_message(self._local_member)
        responses = await asyncio.gather(
            *(self._send_to_peer(node, request) for node in self._peer_addresses)
        )
        poll_results: dict[NodeId, InitialMemberMessage | _FailureReason] = {}
        for node, response in zip(self._peer_addresses, responses, strict=True):
            if isinstance(response, BootstrapRejected):
                if not self._is_cluster_being_replaced(response.cluster_id):
                    raise ClusterExistsError(response, self._local_member, self._ancestor_cluster_ids)
                poll_results[node] = (
                    f"it is still in cluster {response.cluster_id}: restart it with the same options"
                )
            elif isinstance(response, InitialClusterState):
                # The creator's response may be a delayed one from before it lost its disk, so check it.
                if node != self._creator_id or self._is_announcement_current(response):
                    self._announced_cluster = response
                    return response
                poll_results[node] = "it has another data directory now"
            elif isinstance(response, InitialMemberMessage) and response.node != node:
                poll_results[node] = f"{self._peer_addresses[node]} is another node"
            else:
                poll_results[node] = response
        self._record_poll_results(poll_results)
        if self._restore_point is not None:
            restored_peers = self._list_restored_peers()
            have_all_restored = len(restored_peers) == len(self._peer_addresses)
            # Pass readiness probes while waiting, so that a rolling restart reaches the remaining peers.
            self.is_ready = not have_all_restored
            if have_all_restored:
                self._check_restore_points_match(self._restore_point, restored_peers)
        return None

    def _is_cluster_being_replaced(self, cluster_id: str) -> bool:
        """Return whether this node has restored a backup, and that restore didn't create ``cluster_id``."""
        fingerprint = self._local_member.restore_fingerprint
        # The id of a restored cluster starts with this hash of the restore options.
        return bool(fingerprint) and not cluster_id.startswith(fingerprint)

    def _list_restored_peers(self) -> list[InitialMemberMessage]:
        """Return the peers that have restored a backup with the same options as this node."""
        fingerprint = self._local_member.restore_fingerprint
        return [peer for peer in self._responding_peers if peer.restore_fingerprint == fingerprint]

    def _record_poll_results(
        self, poll_results: Mapping[NodeId, InitialMemberMessage | _FailureReason]
    ) -> None:
        """Record which members have responded, and which are blocking the bootstrap."""
        self._responding_peers = [
            result for result in poll_results.values() if isinstance(result, InitialMemberMessage)
        ]
        waiting_for = find_blocking_members(self._local_member, poll_results)
        if waiting_for and waiting_for != self.waiting_for:
            logger.info("Waiting for other members to create the cluster", waiting_for=waiting_for)
        self.waiting_for = waiting_for

    def _check_restore_points_match(
        self, restore_point: RestorePoint, restored_peers: Sequence[InitialMemberMessage]
    ) -> None:
        """Raise ``RestorePointMismatchError`` if this node must restore again to match its peers' data."""
        restore_time = choose_common_restore_time(
            [self._local_member, *restored_peers],
            restore_point,
            restores_latest=self._restores_to_end_of_backup,
        )
        if restore_time:
            raise RestorePointMismatchError(restore_time)

    async def _send_to_peer(
        self, node: NodeId, request: bytes
    ) -> InitialMemberMessage | InitialClusterState | BootstrapRejected | _FailureReason:
        """Return the response from ``node``, or an error message if the request failed."""
        try:
            return decode_bootstrap_message(await self._send_request(self._peer_addresses[node], request))
        except (OSError, ValueError) as error:
            return format_error_line(error)

    async def _create_cluster(self) -> NodeIdentity:
        """Create the cluster, persist it locally, and only then announce it. Runs on the creator only."""
        min_revision = self._min_revision

        # Another restored cluster may have run since this directory was restored. Its revisions are unknown,
        # so derive a higher one from the clock.
        if min_revision:
            min_revision = max(min_revision, choose_unused_revision(known_revision=0, now_s=time.time()))
        initial_members = [self._local_member, *self._responding_peers]
        # After a restore, this prefix of the id tells the new cluster apart from the one that it replaces.
        fingerprint = self._local_member.restore_fingerprint
        cluster_id = fingerprint + self._generate_id()[len(fingerprint) :]
        new_cluster = build_initial_cluster_state(
            initial_members, cluster_id, self._ancestor_cluster_ids, min_revision, self._replaced_cluster_ids
        )
        identity = await self._create_log(new_cluster)
        # The cluster now exists. An initial member that misses the announcement learns of it by polling any
        # member.
        logger.info(
            "Cluster created",
            cluster_id=new_cluster.cluster_id,
            members=list(self._local_member.initial_members),
        )
        if self._restore_point is not None and not self._replaced_cluster_ids:
            logger.warning(
                "This node had no data, so it doesn't know which cluster the restore replaces. Restart "
                "clients that have used a later cluster than the backup's, such as that of a previous restore"
            )
        announcement = encode_bootstrap_message(new_cluster)
        await asyncio.gather(*(self._send_to_peer(node, announcement) for node in self._peer_addresses))
        return identity
