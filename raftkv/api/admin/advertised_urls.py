"""Chooses which URLs of the members a client is given.

A node in a container may advertise a port that is published on its host, such as ``http://127.0.0.1:8001``.
Other containers can't use that. So such a node also has an *internal* URL (``Config.internal_url``), and a
client that hasn't come through the published port is told the internal URLs of all members.
"""

from __future__ import annotations

from urllib.parse import urlsplit

from raftkv.config import Address
from raftkv.database import Database
from raftkv.database.status import NodeStatus


def select_internal_urls(database: Database, status: NodeStatus, host: str) -> dict[str, str]:
    """Return the members' internal URLs by id, or {} if the client needs the advertised ones.

    ``status`` is that of this node, and ``host`` is the ``Host`` header of the client's request.
    """
    if "internal_url" not in status or not _is_internal_client(host, status["url"], status["internal_url"]):
        return {}
    reports = {peer.node: peer.status or {} for peer in database.node.peers()}
    reports[status["node"]] = status
    return {node: url for node, each in reports.items() if type(url := each.get("internal_url")) is str}


def _is_internal_client(host: str, advertised: str, internal: str) -> bool:
    try:
        asked = urlsplit(f"//{host}")
        if asked.port != urlsplit(internal).port:
            return False
        return asked.port != urlsplit(advertised).port or not Address(asked.hostname or "", 0).is_loopback
    except ValueError:
        return False
