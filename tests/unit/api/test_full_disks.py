"""Writes while the disks of the cluster are nearly full."""

from __future__ import annotations

from tests.support.api.client import Connection, request_bytes
from tests.support.api.node import RestNode


def fill(node: RestNode, *, is_freeing: bool) -> None:
    node.service.database.disk_budget.refill(0, 3, 0, is_freeing=is_freeing)


def test_a_write_without_space_gets_507_after_another_look_and_a_delete_works(node: RestNode) -> None:
    fill(node, is_freeing=False)
    with Connection(node) as client:
        client.send(request_bytes("PUT", "/v1/kv/a", body=b"v"))
        node.wait(lambda: len(node.service.timeouts_ms) == 1)  # it has seen all that was done before
        fill(node, is_freeing=False)
        reply = client.reply()
        assert (reply.status, reply.json["code"], reply.json["outcome"]) == (507, "disk_full", "not_applied")
        client.send(request_bytes("DELETE", "/v1/kv/a"))
        assert client.reply().status == 200
    assert len(node.service.commands) == 1


def test_the_error_names_a_minority_that_lacks_space(node: RestNode, client: Connection) -> None:
    fill(node, is_freeing=False)
    node.service.database.disk_budget.shortage_reason = "there is no free disk space on n2"
    reply = client.request("PUT", "/v1/kv/a?timeout=1s", body=b"v")
    assert reply.json["detail"].startswith("there is no free disk space on n2: delete keys")


def test_a_write_waits_for_space_that_is_being_freed(node: RestNode) -> None:
    fill(node, is_freeing=False)  # the last look was before the deletes
    with Connection(node) as client:
        client.send(request_bytes("PUT", "/v1/kv/a?timeout=60s", body=b"v"))
        node.wait(lambda: len(node.service.timeouts_ms) == 1)  # it has seen all that was done before
        assert not node.service.commands
        fill(node, is_freeing=True)
        node.service.database.disk_budget.refill(1 << 20, 3, 0, is_freeing=False)
        assert client.reply().status == 201


def test_a_write_waits_for_space_within_its_timeout(node: RestNode) -> None:
    fill(node, is_freeing=True)
    with Connection(node) as client:
        client.send(request_bytes("PUT", "/v1/kv/a?timeout=300ms", body=b"v"))
        assert client.reply().status == 507
    assert not node.service.commands
