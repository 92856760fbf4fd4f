"""Tests for status warnings, which nodes compute so that ``raftkv status`` and the dashboard agree."""

import re
from pathlib import Path
from typing import Any

import pytest

import raftkv
from raftkv.protocol.diagnosis import NodeReport
from tests.support.api.statuses import warnings_with

PACKAGE = Path(raftkv.__file__).parent
CONDITIONS: dict[str, dict[str, Any]] = {
    "n1/repairing": {"repairing": True},
    "n1/no_data": {"knows_members": False},
    "n1/waiting_for/n2": {"waiting_for": {"n2": "it is down"}},
    "n1/rejected_by/n2": {"rejected_by": {"n2": "an older copy"}},
    "n1/damage": {"damage": {"found": 1, "files": ["wal.log"]}},
    "n1/disk_full": {"disk_full": True},
    "n1/replication_paused": {"replication_paused": True},
    "n1/alarm": {"alarm": "the data differs"},
    "etcd_alarms/NOSPACE": {"etcd_alarms": {"NOSPACE": "Alarm NOSPACE"}},
    "quota": {"store_bytes": 91, "quota_bytes": 100},
}

# A warning that needs another field belongs in server/warnings.py. These fields are for the columns and the
# verdict.
READ_BY_BOTH = {"warnings", "leader", "term", "log_stuck"}
READ_BY_STATUS = {
    *(
        "node",
        "archive",
        "url",
        "role",
        "links",
        "consensus",
        "version",
        "commit_index",
        "last_applied",
        "last_index",
        "revision",
        "cluster_id",
        "learners",
        "catching_up",
    ),
}
READ_BY_DASHBOARD = {
    "name",
    "isUp",
    "votes",
    "unheard",
    "disk_full",
    "catchUp",
    "state",
    "via",
    "isInOtherCluster",
}


@pytest.mark.parametrize("name", CONDITIONS)
def test_each_unhealthy_status_condition_produces_exactly_one_warning(name: str) -> None:
    assert list(warnings_with(CONDITIONS[name])) == [name]


def test_status_command_reads_only_node_warnings_and_allowlisted_fields() -> None:
    files = ("status.py", "status_table.py", "cluster_observer.py")
    code = "".join((PACKAGE / "cli/admin" / name).read_text() for name in files)
    read = set(re.findall(r'(?:report\.get\(|report\[|\.get_reported_int\()"(\w+)"', code))
    assert {"leader", "term"} <= read <= READ_BY_BOTH | READ_BY_STATUS
    assert set(NodeReport.__struct_fields__) >= READ_BY_BOTH


def test_dashboard_health_reads_only_node_warnings_and_allowlisted_fields() -> None:
    code = (PACKAGE / "dashboard/static/health.js").read_text()
    read = set(re.findall(r"\b(?:node|leader)\??\.(\w+)", code))
    assert READ_BY_BOTH - {"leader"} <= read <= READ_BY_BOTH | READ_BY_DASHBOARD
