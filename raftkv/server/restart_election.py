"""Lets a restarted node campaign before its election timeout, because all nodes may just have restarted.

It first tries to reach each peer. Otherwise, a restarted majority would depose a distant leader before the
first heartbeat, or acknowledge writes before a distant recovered node fences it (``fencing.py``).
"""

import asyncio

from raftkv.config import Config
from raftkv.replica.interfaces import PeerView
from raftkv.server.driver import Driver
from raftkv.server.environment import PeerTransport

_POLL_INTERVAL_S = 0.002


async def campaign_if_no_peer_leads(config: Config, network: PeerTransport, driver: Driver) -> None:
    """Start a fast election once no reachable peer can be the leader. Give up at the election timeout."""
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + config.election_timeout_min_ms / 1000
    while loop.time() < deadline_s:
        if not any(_may_lead(peer) for peer in network.get_peer_views()):
            driver.start_fast_election()
            return
        await asyncio.sleep(_POLL_INTERVAL_S)


def _may_lead(peer: PeerView) -> bool:
    if peer.status is None:
        # Other errors, such as those of DNS or a route, may hide a working leader.
        return not peer.is_connection_refused
    return peer.status.get("role") == "leader"
