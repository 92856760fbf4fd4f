"""Carries the nodes' conditions (``consensus/leadership/priority.py``) in their status reports."""

from collections.abc import Iterable

from raftkv.consensus.leadership.priority import NodeCondition, PeerReport
from raftkv.consensus.types import NodeId, Term
from raftkv.database.status import LeadershipReport
from raftkv.replica.interfaces import PeerView


def build_leadership_report(condition: NodeCondition) -> LeadershipReport:
    return {
        "avoids_leadership": condition.avoids_leadership,
        "has_resigned": condition.has_resigned,
        "unfit_to_lead": condition.is_unhealthy,
        "recent_disk_timeout": condition.is_disk_slow,
        "stopping": condition.is_stopping,
    }


def read_peer_reports(peers: Iterable[PeerView]) -> dict[NodeId, PeerReport]:
    """Return what is known of each peer. A peer that hasn't reported yet counts as healthy."""
    return {peer.node: _read_report(peer) for peer in peers}


def _read_report(peer: PeerView) -> PeerReport:
    status = peer.status or {}
    condition = NodeCondition(
        avoids_leadership=status.get("avoids_leadership") is True,
        has_resigned=status.get("has_resigned") is True,
        is_unhealthy=status.get("unfit_to_lead") is True,
        is_disk_slow=status.get("recent_disk_timeout") is True,
        is_stopping=status.get("stopping") is True,
    )
    term = status.get("term")
    return PeerReport(condition, Term(term if type(term) is int else 0), is_down=peer.is_connection_refused)
