"""Tests for the node status schema. Clients and nodes of other releases read its fields by name."""

from pathlib import Path

import msgspec

from raftkv import Node
from raftkv.api.admin.cluster import StatusResponse
from raftkv.database.status import NodeStatus, StatusReportForPeers
from tools.harness.embedded import make_configs

# The fields of release 0.1.0. New ones may be added, but none of these may be renamed or removed.
SENT_TO_PEERS = """
    node role term leader commit_index last_applied last_index level disk_free_bytes disk_full revision
    checksum mark log_stuck log_full version protocol supported_level members_index members directories
    internal_url warnings
"""
ONLY_FOR_CLIENTS = """
    alarm etcd_alarms knows_members repairing damage rejected_by archive memory_bytes store_bytes quota_bytes
    quota_member consensus cluster_id voters outgoing fsync_ms disk_slow certificate_expires_s
    client_cert_auth previous_cluster_ids url peer_address leader_url learners keys staleness_ms uptime_s
    waiting links dropped_messages log snapshot disk wall_ms peers
"""


def test_status_keeps_all_fields_of_first_release() -> None:
    assert set(SENT_TO_PEERS.split()) <= set(StatusReportForPeers.__annotations__)
    assert set(ONLY_FOR_CLIENTS.split()) <= set(NodeStatus.__annotations__)


def test_openapi_status_fields_come_from_the_node_or_the_route() -> None:
    added_by_route = {"limits"}
    assert set(StatusResponse.__struct_fields__) - set(NodeStatus.__annotations__) == added_by_route


async def test_status_of_running_node_matches_declared_fields_and_types(tmp_path: Path) -> None:
    first, second = make_configs(tmp_path, 2)
    async with Node(first) as one, Node(second) as two:
        await one.barrier()
        for node in (one, two):
            sent = msgspec.json.encode(node.status())

            # Decoding checks the types, and drops the fields that aren't declared.
            assert msgspec.json.decode(sent, type=NodeStatus) == msgspec.json.decode(sent)
