"""Status reports for a ``FakeService``, and the warnings and metrics derived from them."""

from typing import Any, cast

from prometheus_client.parser import text_string_to_metric_families

from raftkv.consensus.types import NodeId
from raftkv.database.status import HealthIndicators
from raftkv.server.warnings import build_bootstrap_warnings, collect_warnings
from tests.support.api.client import Connection
from tests.support.api.node import RestNode

FOLLOWER_STATUS = {
    "node": "n2",
    "url": "http://n2:8001",
    "peer_address": "n2:9001",
    "cluster_id": "c",
    "leader": "n1",
    "leader_url": "http://n1:8001",
    "role": "follower",
    "term": 3,
    "commit_index": 10,
    "last_applied": 8,
    "last_index": 12,
    "revision": 5,
}
LEADER_STATUS: dict[str, Any] = {
    "archive": {
        "bytes": 4096,
        "failures": 0,
        "reach_ms": 90_500,
        "cut_short_ms": None,
        "purge_waits": False,
        "blocked": None,
        "missing": None,
        "lost": None,
    },
    "node": "n1",
    "role": "leader",
    "leader": "n1",
    "term": 3,
    "commit_index": 10,
    "last_applied": 8,
    "last_index": 12,
    "staleness_ms": 12,
    "clock_offset_ms": 0,
    "alarm": None,
    "repairing": False,
    "damage": {"found": 1, "files": [], "scrubs": 2, "scrubbed_bytes": 4096},
    "certificate_expires_s": 1.8e9,
    "reload_failed": {"certificates": False},
    "waiting": {"commands": 4, "command_bytes": 100_000},
    "disk": {"waiting": 2},
    "log": {"entries": 7},
    "links": {"n2": {"connected": True}, "n3": {"connected": False}},
    "dropped_messages": {"n2": 0, "n3": 9},
    "peers": {"n2": {"lag_entries": 0}, "n3": {"lag_entries": 7}},
}
_HEALTHY: HealthIndicators = {
    "node": NodeId("n1"),
    "alarm": None,
    "etcd_alarms": {},
    "knows_members": True,
    "repairing": False,
    "replication_paused": False,
    "damage": {"found": 0, "last_found": None, "files": [], "scrubs": 0, "scrubbed_bytes": 0},
    "rejected_by": {},
    "archive": None,
    "quota_member": None,
}


def warnings_with(fields: dict[str, Any]) -> dict[str, str]:
    """Return the warnings for a healthy node's status, overridden with ``fields``."""
    status = cast(HealthIndicators, _HEALTHY | fields)
    return build_bootstrap_warnings(status["node"], fields.get("waiting_for", {})) | collect_warnings(status)


def scrape_leader_metrics(node: RestNode, client: Connection, **status: Any) -> dict[tuple[str, ...], float]:
    """Scrape a leader's metrics. Each key is a sample name followed by label values, sorted by label name."""
    node.service.status_report = LEADER_STATUS | status
    reply = client.request("GET", "/metrics")
    assert reply.status == 200
    assert reply.headers["content-type"].startswith("text/plain; version=0.0.4")
    return {
        (sample.name, *(sample.labels[name] for name in sorted(sample.labels))): sample.value
        for family in text_string_to_metric_families(reply.body.decode())
        for sample in family.samples
    }
