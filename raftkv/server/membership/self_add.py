"""``--add-self``: a node without data adds itself to the cluster, as ``raftkv member add`` would.

- Only a node without data adds itself, and only once, so a member that was removed stays removed.
- The node's id may belong to a *former member*, which has a different address or data directory. That member
  is removed first, but only after no member has heard from it for a while. The removal is an ordinary
  membership change: it needs a quorum of the other members, and is never forced. The node is then added
  with the former member's role.
- The node changes only the cluster recorded in its data directory. If a different cluster responds at
  ``--join``, the node starts over, and ``bootstrap/joining.py`` reassigns the directory to that cluster.
- Each attempt starts by fetching the member list, so it doesn't matter how far the previous attempt got.

The option is for containers, which can't choose a new id, and have nobody to run a command. It is off by
default, because on a machine, an empty directory is often a disk that wasn't mounted.

Between the removal and the promotion, a cluster of three has two voters, and tolerates no failure. Between
the two requests, the role is only in this node's memory, so a learner that restarts just then becomes a
voter.
"""

import asyncio
from collections.abc import Callable, Sequence

from raftkv.base.logs import get_logger
from raftkv.base.resolver import prefetch_all_addresses
from raftkv.config import Config
from raftkv.errors import ChangeRefused, NoQuorum, RaftkvError
from raftkv.server.environment import NodeContext
lazy from raftkv.client.async_client import AsyncClient
lazy from raftkv.client.calls.cluster import Members
lazy from raftkv.server.direct_client import DirectClient

logger = get_logger(__name__)

_RETRY_DELAY_S = 1.0

# A former member is removed once it has been silent for this long while the cluster had a leader. A single
# check isn't enough: the member may be restarting, or a new leader may not have heard from it yet.
_REMOVE_AFTER_SILENCE_S = 5.0

# The timeout for querying each member, and for the removal. A removal that waited a long time, for example
# for a quorum, could remove a member that has come back in the meantime.
_REQUEST_TIMEOUT_S = 2.0


class SelfRegistrar:
    """Adds this node to the cluster through the client API of the nodes at ``--join``."""

    def __init__(self, context: NodeContext, on_cluster_changed: Callable[[], None]) -> None:
        """Prepare to add this node.

        ``on_cluster_changed`` is called if this node has no data, and the cluster at ``--join`` isn't the one
        in its data directory.
        """
        self._config = context.config
        self._cluster_id = context.identity.cluster_id
        self._node = context.replica.node
        self._on_cluster_changed = on_cluster_changed
        self._has_added_self = False

        # False if the former member was a learner that wasn't awaiting promotion.
        self._should_promote = True

        # The event loop time since which every attempt has found the former member silent, or None.
        self._silent_since_s: float | None = None

    async def run(self) -> None:
        """Add this node to the cluster at ``--join``, and return once the node has data."""
        last_error = ""
        urls: Sequence[str] = self._config.join
        if not self._has_data:
            logger.info("This node has no data: adding it to the cluster, unless it is already a member")
        while True:
            # Sleep first: an initial member needn't be added, and receives the log as soon as there is a
            # leader.
            await asyncio.sleep(_RETRY_DELAY_S)
            if self._has_data:
                return
            try:
                async with create_join_client(self._config, urls) as client:
                    await self._try_add_self(client)
            except RaftkvError as error:
                self._silent_since_s = None
                if str(error) != last_error:
                    last_error = str(error)
                    logger.warning("Adding this node to the cluster failed, retrying", reason=last_error)
                urls = await self._rank_join_urls()

    async def _rank_join_urls(self) -> list[str]:
        """Return ``--join``, with the nodes that know a leader first. A cut-off or removed one doesn't."""
        urls = self._config.join
        member_lists = await asyncio.gather(*map(self._try_fetch_members, urls))
        with_leader = [
            url for url, members in zip(urls, member_lists, strict=True) if members and members.leader
        ]
        return [*with_leader, *(url for url in urls if url not in with_leader)]

    @property
    def _has_data(self) -> bool:
        """Whether the log has entries, or had entries before it was corrupted."""
        return self._node.max_possibly_acked_index > 0

    @property
    def _intended_role(self) -> str:
        """The role that this node has once it has caught up."""
        return "voter" if self._should_promote else "learner"

    async def _try_add_self(self, client: AsyncClient) -> None:
        members = await client.members()
        cluster = await client.cluster()
        # Entries may have arrived during the requests.
        if self._has_data:
            return
        if cluster["cluster_id"] != self._cluster_id:
            logger.warning(
                "The cluster at --join has changed: this node has no data, so it joins the new one",
                former_cluster_id=self._cluster_id,
                cluster_id=cluster["cluster_id"],
            )
            self._on_cluster_changed()
        elif not self._has_added_self and await self._try_reclaim_node_id(client, members):
            node_id, address = self._config.node_id, self._config.peer_address
            # A container may have got the IP address of a member that is down. That entry is out of date.
            is_address_reused = any(
                member.id != node_id and member.address == address and not member.healthy
                for member in members.members
            )
            await client.add_member(node_id, address, promote=self._should_promote, force=is_address_reused)
            self._has_added_self = True
            logger.info("Added this node to the cluster", role=self._intended_role)

    async def _try_reclaim_node_id(self, client: AsyncClient, members: Members) -> bool:
        """Remove the former member if it has been silent long enough. Return whether the id is now free.

        Raises ``NoQuorum`` if there is no leader, and ``ChangeRefused`` if the former member still responds.
        """
        local_id = self._config.node_id
        listed_member = next((member for member in members.members if member.id == local_id), None)
        if listed_member is None:
            return True
        # ``rejected`` is set if the others don't accept the node at that address as this member.
        if listed_member.address == self._config.peer_address and not listed_member.rejected:
            # Either the listed member is this node, or the others haven't tried to connect to it yet.
            self._silent_since_s = None
            return False
        if members.leader is None:
            raise NoQuorum(
                f"the former member {local_id} can't be removed while the cluster has no leader. "
                "Start all members that have their data. If they are too few, raftkv status says what to do"
            )
        if listed_member.healthy or await self._is_former_member_alive(client):
            raise ChangeRefused(
                f"the member {local_id} at {listed_member.address} responds, so it isn't replaced. "
                "Stop it, or give this node another --id"
            )
        now_s = asyncio.get_running_loop().time()
        if self._silent_since_s is None:
            self._silent_since_s = now_s
        if now_s - self._silent_since_s < _REMOVE_AFTER_SILENCE_S or self._has_data:
            return False
        # Record the role first: the removal may be applied even if the request fails.
        self._should_promote = listed_member.role != "learner" or listed_member.promote
        logger.warning(
            "This node has lost its data: removing the former member with its id",
            address=listed_member.address,
            role=self._intended_role,
        )
        await client.remove_member(local_id, timeout=_REQUEST_TIMEOUT_S)
        return True

    async def _is_former_member_alive(self, client: AsyncClient) -> bool:
        """Return whether the former member responds to this node, or to any member that this node can reach.

        A single member's view isn't enough, because the fault may be in that member's own link.
        """
        urls = [member["url"] for member in (await client.cluster())["members"]]
        local_urls = (self._config.client_url, self._config.internal_url)
        other_urls = [url for url in urls if url and url not in local_urls]
        if self._silent_since_s is None:
            # Wait for DNS, so that a member whose name resolves slowly doesn't count as down.
            await prefetch_all_addresses(asyncio.get_running_loop(), other_urls)
        member_lists = await asyncio.gather(*map(self._try_fetch_members, other_urls))
        if any(self._lists_former_member_as_healthy(members) for members in member_lists if members):
            return True

        # Check again: the former member may have returned while the queries to unreachable members timed out.
        return self._lists_former_member_as_healthy(await client.members())

    async def _try_fetch_members(self, url: str) -> Members | None:
        """Return the member list of the node at ``url``, or None unless it responds for this cluster."""
        try:
            async with create_join_client(self._config, [url]) as client:
                if url not in self._config.join and not await client.is_node_of(url, self._cluster_id):
                    return None
                members = await client.members(timeout=_REQUEST_TIMEOUT_S)
                return members if client.cluster_id == self._cluster_id else None
        except RaftkvError:
            return None

    def _lists_former_member_as_healthy(self, members: Members) -> bool:
        return any(member.id == self._config.node_id and member.healthy for member in members.members)


def create_join_client(config: Config, urls: Sequence[str]) -> DirectClient:
    """Create a client of the nodes at ``urls``, with this node's credentials."""
    return DirectClient(
        urls,
        learn=False,  # use only ``urls``, without discovering other members
        ca=config.tls_ca,
        cert=config.tls_cert,
        key=config.tls_key,
        token=config.root_token_file,
    )
