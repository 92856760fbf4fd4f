"""Each row of "Differences from etcd" in docs/guide/etcd.md has a reason and a test."""

from __future__ import annotations

import json
import re
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import quote

import pytest

from raftkv.config import MAX_KEY_BYTES
from raftkv.kv.commands.commands import Trim, encode
from tests.support.api.node import RestNode
from tests.support.etcd.grpc_client import Grpc, fails
from tests.support.etcd.servers import Server
from tests.support.loop_thread import LoopThread

TESTS = Path(__file__).parents[1]
ALL = {"key": b"\0", "range_end": b"\0"}
# By the first cell of a row: its tests, as FILE::NAME, or as NAME in this file.
ROWS = {
    "history": [
        "history/test_archive.py::test_changes_expire_by_cluster_time_and_not_by_the_clock",
        "kv/test_etcd.py::test_an_imported_history_may_be_longer_for_a_while",
        "history/test_archive.py::test_a_watch_does_not_load_all_values_of_a_large_deletion",
    ],
    "old revisions in a transaction that writes, HashKV and snapshots": [
        "test_what_needs_the_history_in_memory"
    ],
    "large responses with old values": [
        "etcd/test_large_responses.py::test_a_slow_client_cannot_keep_replaced_values_in_memory"
    ],
    "deleting a range": ["kv/test_etcd.py::test_the_documented_numbers_of_keys_are_deleted_at_once"],
    "transactions": ["etcd/test_limits.py::test_the_documented_limits_of_a_transaction"],
    "keys of one lease": ["kv/test_work.py::test_a_lease_has_no_more_keys_than_can_go_at_once"],
    "a transaction that puts and deletes the same key": ["test_a_revision_changes_a_key_once"],
    "keys that are written or watched": [
        "etcd/test_limits.py::test_keys_are_limited",
        "etcd/test_calls.py::test_the_key_of_a_watch_is_limited",
        "etcd/test_import.py::test_a_key_that_is_too_long_is_named",
        "test_the_longest_key_fits_into_a_url",
    ],
    "numbers of leases, watches, connections and permissions": [
        "etcd/test_access.py::test_a_user_has_a_share_of_streams_and_leases",
        "etcd/test_limits.py::test_idle_connections_are_only_closed_to_make_room",
        "api/test_permission_limits.py::test_no_change_gives_a_user_too_many_permissions",
    ],
    "names of users and roles": ["etcd/test_accounts.py::test_names_that_are_rejected"],
    "permissions": [
        "etcd/test_limits.py::test_a_user_without_a_role_may_do_nothing",
        "etcd/test_access.py::test_watches_end_with_their_permission",
    ],
    "a permission that is granted again, or for a range of one key": ["test_a_role_has_each_range_once"],
    "requests that change nothing": ["test_requests_that_change_nothing"],
    "invalid requests for locks and elections": ["test_an_invalid_unlock"],
    "progress notifications": ["test_a_quiet_watch_reports_progress_with_each_heartbeat"],
    "a node without a leader": ["etcd/test_calls.py::test_streams_end_so_that_clients_resume"],
    "a write with an unknown outcome, over JSON": [
        "etcd/test_calls.py::test_only_unapplied_writes_are_repeated"
    ],
    "`member add`": ["test_the_cluster_names_a_new_member"],
    "web pages and public host names, over JSON": ["test_web_pages_cannot_write"],
    "API v2, Downgrade, etcd's other metrics": [
        "test_what_is_not_served",
        "etcd/test_monitoring.py::test_the_metrics_of_etcds_alert_rules",
    ],
    "alarms": ["test_an_alarm_stops_only_etcds_api"],
    "locks, elections and services of the REST API": ["test_locks_of_rest_are_separate_and_take_revisions"],
    "leases of the REST API": ["etcd/test_calls.py::test_one_store"],
    "several groups": ["etcd/test_calls.py::test_sharded_stores_are_rejected"],
}


def test_each_row_has_a_reason_and_a_test() -> None:
    page = (TESTS.parent / "docs/guide/etcd.md").read_text()
    section = page.partition("\n## Differences from etcd\n")[2].partition("\n## ")[0]
    lines = [re.sub(r"\[(.*?)]\(.*?\)", r"\1", line) for line in section.splitlines() if line.startswith("|")]
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines[2:]]
    assert [row[0] for row in rows] == list(ROWS)
    for title, _, _, reason in rows:
        assert reason, title
        assert ROWS[title], title
        for file, _, name in (each.rpartition("::") for each in ROWS[title]):
            assert f"def {name}(" in (TESTS / (file or __file__)).read_text(), title


def test_what_needs_the_history_in_memory(tmp_path: Path) -> None:
    with (
        closing(LoopThread()) as thread,
        closing(RestNode(thread, archive=tmp_path / "archive")) as node,
        (rpc := Grpc(node.port)).channel,
    ):
        old = {"key": b"k", "revision": rpc("Put", key=b"k", value=b"old").header.revision}
        node.run(node.service.propose(encode(Trim(rpc("Put", key=b"k").header.revision))))
        (read,) = rpc("Txn", success=[{"request_range": old}]).responses
        assert read.response_range.kvs[0].value == b"old"
        with fails("OUT_OF_RANGE", "compacted"):
            rpc("Txn", success=[{"request_range": old}, {"request_put": {"key": b"other"}}])
        with fails("OUT_OF_RANGE", "compacted"):
            rpc("HashKV", revision=old["revision"])


def test_a_revision_changes_a_key_once(rpc: Grpc) -> None:
    put, delete = {"request_put": {"key": b"k"}}, {"request_delete_range": {"key": b"k"}}
    nested = [{"request_txn": {"success": [each]}} for each in (put, delete)]
    for operations in ([{"request_delete_range": ALL}, put], nested):
        with fails("INVALID_ARGUMENT", "duplicate key"):
            rpc("Txn", success=operations)


@pytest.mark.parametrize("node", [{"max_key_bytes": MAX_KEY_BYTES}], indirect=True)
def test_the_longest_key_fits_into_a_url(gateway: Server, rpc: Grpc) -> None:
    key = b"\xff" * MAX_KEY_BYTES
    rpc("Put", key=key, value=b"v")
    assert gateway.send(f"/v1/kv/{quote(key)}", method="GET") == (200, "v")


def test_a_quiet_watch_reports_progress_with_each_heartbeat(node: RestNode, rpc: Grpc) -> None:
    stream = rpc.stream("Watch", {"create_request": {"key": b"k", "progress_notify": True}})
    assert next(stream).created
    for _ in range(2):
        revision = rpc("Put", key=b"other").header.revision
        node.loop.call(node.service.hub.beat)
        assert next(stream).header.revision == revision


def test_the_cluster_names_a_new_member(node: RestNode, rpc: Grpc) -> None:
    rpc("MemberAdd", peerURLs=["http://127.0.0.1:9004"])
    ((change, _),) = node.service.changes
    assert re.fullmatch("n[0-9a-f]{8}", change.node)


@pytest.mark.parametrize("header", [{"Origin": "https://example.com"}, {"Host": "example.com"}])
def test_web_pages_cannot_write(node: RestNode, header: dict[str, str]) -> None:
    with closing(HTTPConnection("127.0.0.1", node.port)) as client:
        client.request("POST", "/v3/kv/put", '{"key": "aw=="}', header | {"Content-Type": "application/json"})
        assert "--allow-" in json.load(client.getresponse())["message"]
    assert not len(node.store)


def test_what_is_not_served(gateway: Server, rpc: Grpc) -> None:
    assert gateway.send("/v2/keys", method="GET")[0] == 404
    with fails("UNIMPLEMENTED", "Downgrade"):
        rpc.channel.unary_unary("/etcdserverpb.Maintenance/Downgrade")(b"")


def test_an_alarm_stops_only_etcds_api(gateway: Server, rpc: Grpc) -> None:
    rpc("Alarm", action="ACTIVATE", alarm="NOSPACE")
    with fails("RESOURCE_EXHAUSTED", "space exceeded"):
        rpc("Put", key=b"k")
    assert gateway.send("/v1/kv/k", "v", "PUT")[0] == 201


def test_locks_of_rest_are_separate_and_take_revisions(gateway: Server, rpc: Grpc) -> None:
    stream = rpc.stream("Watch", {"create_request": ALL})
    assert next(stream).header.revision == 1
    assert gateway.send("/v1/locks/job", {"ttl": 600})[0] < 300
    key = rpc("Lock", name=b"job").key
    assert [(each.kv.key, each.kv.mod_revision) for each in next(stream).events] == [(key, 3)]


def test_a_role_has_each_range_once(rpc: Grpc) -> None:
    rpc("RoleAdd", name="r")
    rpc("RoleGrantPermission", name="r", perm={"key": b"k"})
    rpc("RoleGrantPermission", name="r", perm={"permType": 1, "key": b"k", "range_end": b"k\0"})
    assert [(each.permType, each.range_end) for each in rpc("RoleGet", role="r").perm] == [(1, b"")]


def test_requests_that_change_nothing(rpc: Grpc) -> None:
    rpc("LeaseGrant", ID=1, TTL=60)
    for value in (b"first", b"second"):
        rpc("Compact", revision=0)
        revision = rpc("Campaign", name=b"e", lease=1, value=value).header.revision
        assert revision == rpc("Range", key=b"k").header.revision


def test_an_invalid_unlock(rpc: Grpc) -> None:
    with fails("INVALID_ARGUMENT", "key is not provided"):
        rpc("Unlock")
