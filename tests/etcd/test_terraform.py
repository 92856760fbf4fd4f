"""States of Terraform. ``scripts/etcd-programs`` tries them with OpenTofu itself."""

from __future__ import annotations

import json

from tests.api.client import Connection
from tests.api.node import RestNode
from tests.etcd.servers import Server

PATH = "/v1/terraform/prod"
ADA, BOB = '{"ID": "1",  "Who": "ada"}', '{"ID":"2"}'


def test_locks(gateway: Server) -> None:
    steps = [
        ("GET", "", "", 404),
        ("LOCK", "", "{}", 400),
        *[("LOCK", "", ADA, 200)] * 2,
        *[(method, "", BOB, 423) for method in ("LOCK", "UNLOCK", "POST", "DELETE")],
        ("POST", "?ID=2", "{}", 423),
        ("POST", "?ID=1", "{}", 200),
        *[("UNLOCK", "", ADA, 200)] * 2,
        ("LOCK", "", BOB, 200),
        ("UNLOCK", "", "", 200),  # by force
        ("POST", "?ID=2", "{}", 409),
        ("GET", "", "", 200),
        *[("DELETE", "", "", 200)] * 2,
        ("GET", "", "", 404),
    ]
    for method, query, body, expected in steps:
        status, text = gateway.send(PATH + query, body, method)
        assert status == expected, (method, query, body)
        assert status != 423 or text == ADA


def test_large_states_leave_nothing_behind(node: RestNode, gateway: Server) -> None:
    for numbers, keys in ((300_000, 6), (100_000, 3), (1, 1), (100_000, 3)):
        state = json.dumps(list(range(numbers)))
        assert gateway.send(PATH, state)[0] == 200
        assert (gateway.send(PATH, method="GET")[1] == state, len(node.store)) == (True, keys)
    gateway.send(PATH, method="DELETE")
    assert not len(node.store)


def test_checksum(node: RestNode) -> None:
    digest = "mZFLkyvTelC5g8XnyQrpOw=="
    with Connection(node) as client:
        assert [
            client.request("POST", PATH, [("Content-MD5", digest)], body).status for body in (b"{}", b"[]")
        ] == [200, 400]
        assert client.request("GET", PATH).headers["content-md5"] == digest


def test_a_failed_write_leaves_nothing_behind(node: RestNode, gateway: Server) -> None:
    node.service.database._quota_bytes = 1 << 20
    assert (gateway.send(PATH, "1" * 2_000_000)[0], len(node.store)) == (507, 0)
