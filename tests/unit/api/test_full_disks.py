"""Tests for writes while the cluster's disks are nearly full."""

from tests.support.api.client import Connection, encode_http_request
from tests.support.api.node import RestNode


def report_full_disks(node: RestNode, *, is_freeing: bool) -> None:
    node.service.database.admission.disk_budget.refill(0, 3, 0, is_freeing=is_freeing)


def test_put_gets_507_if_disks_are_still_full_at_recheck_but_delete_succeeds(node: RestNode) -> None:
    report_full_disks(node, is_freeing=False)
    with Connection(node) as client:
        client.send(encode_http_request("PUT", "/v1/kv/a", body=b"v"))
        # The node has caught up on earlier writes.
        node.wait(lambda: len(node.service.timeouts_ms) == 1)
        report_full_disks(node, is_freeing=False)
        reply = client.read_response()
        assert (reply.status, reply.json["code"], reply.json["outcome"]) == (507, "disk_full", "not_applied")
        client.send(encode_http_request("DELETE", "/v1/kv/a"))
        assert client.read_response().status == 200
    assert len(node.service.commands) == 1


def test_disk_full_error_names_node_that_lacks_space(node: RestNode, client: Connection) -> None:
    report_full_disks(node, is_freeing=False)
    node.service.database.admission.disk_budget.shortage_reason = "there is no free disk space on n2"
    reply = client.request("PUT", "/v1/kv/a?timeout=1s", body=b"v")
    assert reply.json["detail"].startswith("there is no free disk space on n2: delete keys")


def test_write_waits_for_disk_space_and_succeeds_once_freed(node: RestNode) -> None:
    report_full_disks(node, is_freeing=False)  # The last disk check was before the deletes.
    with Connection(node) as client:
        client.send(encode_http_request("PUT", "/v1/kv/a?timeout=60s", body=b"v"))
        # The node has caught up on earlier writes.
        node.wait(lambda: len(node.service.timeouts_ms) == 1)
        assert not node.service.commands
        report_full_disks(node, is_freeing=True)
        node.service.database.admission.disk_budget.refill(1 << 20, 3, 0, is_freeing=False)
        assert client.read_response().status == 201


def test_write_gets_507_if_no_space_is_freed_before_timeout(node: RestNode) -> None:
    report_full_disks(node, is_freeing=True)
    with Connection(node) as client:
        client.send(encode_http_request("PUT", "/v1/kv/a?timeout=300ms", body=b"v"))
        assert client.read_response().status == 507
    assert not node.service.commands
