"""Fencing: a node stops serving when it learns that ``raftkv recover`` has replaced its cluster.

The old majority may return after a recovery, and would acknowledge writes that the new cluster never sees.
So the recovered node answers their handshakes with ``CloseCode.CLUSTER_REPLACED``.

A fenced node stores nothing about that answer, so a restart undoes a mistake. It doesn't exit, because a
supervisor would restart it, and it would serve until its next handshake
(docs/internals/design.md#member-identity-and-fencing).
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from raftkv.base.logs import get_logger
from raftkv.config import Config
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.types import NodeId
from raftkv.errors import RaftkvError
from raftkv.protocol.diagnosis import format_fencing_advice
from raftkv.server.membership.self_add import create_join_client

logger = get_logger(__name__)

_RETRY_DELAY_S = 1.0


def format_fence_reason(node: NodeId, member: NodeId, address: str) -> str:
    """Return the error of ``node``, which has found the new cluster at the ``address`` of that member."""
    return (
        f"{node} has stopped serving, because its cluster was replaced by the one recovered at {address}, "
        f"the address of {member}. {format_fencing_advice(node, f'the node at {address}')}"
    )


def can_leave_cluster(config: Config, node: ConsensusNode) -> bool:
    """Return whether the node has no data, so that ``bootstrap/joining.py`` lets it join another cluster."""
    is_empty = node.max_possibly_acked_index == 0 and (config.add_self or node.current_term == 0)
    return is_empty and bool(config.join)


async def leave_cluster(config: Config, cluster_id: str, rejoin: Callable[[], None]) -> None:
    """Call ``rejoin`` as soon as ``--join`` leads to a cluster other than ``cluster_id``."""
    logger.warning(
        "This node's cluster was replaced. It has no data, so it joins the new one as soon as --join leads "
        "there: stop any old members in that list",
        join=list(config.join),
    )
    while True:
        await asyncio.sleep(_RETRY_DELAY_S)
        with suppress(RaftkvError):
            async with create_join_client(config, config.join) as client:
                cluster = await client.cluster()
            if cluster["cluster_id"] != cluster_id:
                rejoin()
                return
