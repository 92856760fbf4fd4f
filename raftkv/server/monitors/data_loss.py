"""Logs the diagnosis when this node has no quorum because it rejects the data of its peers.

Either those peers have lost their data, or this node is outdated (``protocol/diagnosis.py``). Recovery is
never automatic: only the operator knows whether the other voters' data still exists.
"""

import shlex
from collections.abc import Callable

from raftkv.base.logs import get_logger
from raftkv.database.status import DashboardStatus
from raftkv.protocol.diagnosis import Diagnosis, Verdict, diagnose, parse_report
from raftkv.server.environment import NodeContext

logger = get_logger(__name__)

# A diagnosis must last this long, so that every running peer has had time to connect.
_SETTLE_TIME_S = 3.0


class DataLossMonitor:
    """Logs each lasting diagnosis once. Only the best survivor logs a ``raftkv recover`` command."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._node = context.replica.node
        self._network = context.network
        self._clock = context.clock
        self._diagnosis: Diagnosis | None = None
        # When to log ``_diagnosis``; None once it is logged.
        self._log_at_s: float | None = None

    def check(self, get_status: Callable[[], DashboardStatus]) -> None:
        """Diagnose the cluster if necessary. Called several times a second."""
        diagnosis = self._diagnose(get_status)
        if diagnosis != self._diagnosis:
            self._diagnosis = diagnosis
            self._log_at_s = self._clock() + _SETTLE_TIME_S
        elif diagnosis is not None and self._log_at_s is not None and self._clock() >= self._log_at_s:
            self._log_at_s = None
            self._log(diagnosis)

    def _diagnose(self, get_status: Callable[[], DashboardStatus]) -> Diagnosis | None:
        if self._node.leader is not None:
            return None
        peers = self._network.get_peer_views()
        if not any(peer.rejected_data for peer in peers):
            return None
        local_report = parse_report(get_status())
        peer_reports = [
            parse_report({**peer.status, "cluster_id": local_report.cluster_id})
            for peer in peers
            if peer.connected and peer.status
        ]
        return diagnose([local_report, *peer_reports])

    def _log(self, diagnosis: Diagnosis) -> None:
        fields = {"cause": diagnosis.cause, "advice": " ".join(diagnosis.steps)}
        if diagnosis.verdict is Verdict.MEMBER_OUTDATED:
            logger.error("This node may be outdated", **fields)
        elif diagnosis.verdict is Verdict.MAJORITY_LOST:
            if peers_ahead := self._find_peers_last_seen_ahead():
                fields["last_seen_ahead"] = ", ".join(peers_ahead)
            elif diagnosis.survivor == self._node.node_id:
                fields |= self._build_recovery_fields()
            logger.error("Too many members have lost their data to form a quorum", **fields)

    def _find_peers_last_seen_ahead(self) -> list[str]:
        """Return the survivors whose last report showed a better log, even if they have stopped since."""
        log = self._node.log
        peers = [peer for peer in self._network.get_peer_views() if peer.rejected_data is None]
        reports = [parse_report(peer.status or {}) for peer in peers]
        local_end = (log.last_term, log.last_index)
        return [report.node for report in reports if report.log_end > local_end and not report.repairing]

    def _build_recovery_fields(self) -> dict[str, str]:
        local_id = self._node.node_id
        old_dir = shlex.quote(str(self._config.data_dir))
        new_dir = shlex.quote(str(self._config.data_dir / "recovered"))
        address = self._config.peer_address or self._node.membership.get_address(local_id)
        return {
            "run": f"raftkv recover --data-dir {old_dir} --new-data-dir {new_dir} --id {local_id} "
            f"--cluster {local_id}={address} --force-new-cluster",
            "then": f"start {local_id} with --data-dir {new_dir} from now on",
        }
