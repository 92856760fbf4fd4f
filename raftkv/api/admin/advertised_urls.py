"""Chooses whether a client receives the members' advertised URLs or their internal URLs.

A node in a container may advertise a port that is published on its host, such as ``http://127.0.0.1:8001``.
Because other containers can't reach that URL, such a node also has an *internal* URL
(``Config.internal_url``). A client that didn't connect through the published port receives the internal URLs
of all members.
"""

from urllib.parse import urlsplit

from raftkv.config import Address
from raftkv.database import Database
from raftkv.database.status import NodeStatus


def select_internal_urls(database: Database, local_status: NodeStatus, host_header: str) -> dict[str, str]:
    """Return the members' internal URLs by node id, or {} if the client needs the advertised URLs."""
    if "internal_url" not in local_status:
        return {}
    if not _is_internal_client(host_header, local_status["url"], local_status["internal_url"]):
        return {}
    statuses = {peer.node: peer.status or {} for peer in database.privileged_node.peers()}
    statuses[local_status["node"]] = local_status
    return {
        node: url
        for node, node_status in statuses.items()
        if type(url := node_status.get("internal_url")) is str
    }


def _is_internal_client(host_header: str, advertised_url: str, internal_url: str) -> bool:
    """Return whether the ``Host`` header shows that the client connected to the internal port.

    If the internal and advertised port numbers are equal, a loopback host indicates the published port.
    """
    try:
        requested_url = urlsplit(f"//{host_header}")
        if requested_url.port != urlsplit(internal_url).port:
            return False
        if requested_url.port != urlsplit(advertised_url).port:
            return True
        return not Address(requested_url.hostname or "", port=0).is_loopback
    except ValueError:
        return False
