"""States of Terraform. ``scripts/e2e etcd-programs`` tries them with OpenTofu itself."""

from __future__ import annotations

import json
from itertools import product

import pytest

from tests.support.api.client import Connection
from tests.support.api.node import RestNode
from tests.support.etcd.servers import Server

PATH = "/v1/terraform/prod"
ADA, BOB = '{"ID": "1",  "Who": "ada"}', '{"ID":"2"}'


def test_locks(gateway: Server) -> None:
    steps = [
        ("GET", "", "", 404),
        ("LOCK", "", "{}", 400),
        *[("LOCK", "", ADA, 200)] * 2,
        *[(method, "", BOB, 423) for method in ("LOCK", "UNLOCK")],
        ("POST", "", "{}", 423),
        ("DELETE", "", "", 423),
        ("POST", "?ID=2", "{}", 423),
        ("POST", "?ID=1", "{}", 200),
        *[("UNLOCK", "", ADA, 200)] * 2,
        ("LOCK", "", BOB, 200),
        ("UNLOCK", "", "", 200),  # by force
        ("POST", "?ID=2", "{}", 409),
        ("GET", "", "", 200),
        ("DELETE", "", "", 409),
        ("LOCK", "", ADA, 200),
        *[("DELETE", "?ID=1", "", 200)] * 2,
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
    gateway.send(PATH, ADA, "LOCK")
    gateway.send(PATH + "?ID=1", "", "DELETE")
    gateway.send(PATH, ADA, "UNLOCK")
    assert not len(node.store)


def test_checksum(node: RestNode) -> None:
    digest = "mZFLkyvTelC5g8XnyQrpOw=="
    with Connection(node) as client:
        assert [
            client.request("POST", PATH, [("Content-MD5", digest)], body).status for body in (b"{}", b"[]")
        ] == [200, 400]
        assert client.request("GET", PATH).headers["content-md5"] == digest


def test_a_failed_write_leaves_nothing_behind(node: RestNode, gateway: Server) -> None:
    node.service.database.quota.limit_bytes = 1 << 20
    assert (gateway.send(PATH, "1" * 2_000_000)[0], len(node.store)) == (507, 0)


@pytest.mark.parametrize("is_locked", [False, True])
def test_methods_of_other_servers_never_change_a_state(gateway: Server, is_locked: bool) -> None:
    state = '{"version": 4, "serial": 1, "outputs": {"ID": {"value": "1"}}}'
    assert gateway.send(PATH, state)[0] == 200
    assert not is_locked or gateway.send(PATH, ADA, "LOCK")[0] == 200
    updating = "?ID=1" if is_locked else ""
    requests = [
        # What lock_method and unlock_method send. force-unlock may send nothing.
        *product(["POST", "PUT", "PATCH", "DELETE", "GET"], [""], [ADA, '{"ID": ""}']),
        *product(["POST", "PUT", "PATCH", "DELETE"], [""], [""]),
        # What update_method sends: a 200 would tell Terraform that it is stored.
        *product(["PUT", "PATCH", "DELETE", "GET", "LOCK", "UNLOCK"], [updating], ['{"serial": 2}']),
    ]
    for method, query, body in requests:
        assert gateway.send(PATH + query, body, method)[0] in (400, 405, 409, 423), (method, body)
        assert gateway.send(PATH, method="GET") == (200, state), (method, body)
    assert "lock_method" in gateway.send(PATH, ADA)[1]


def test_a_lock_address_of_another_server_creates_no_state(node: RestNode, gateway: Server) -> None:
    assert gateway.send(PATH + "%2Flock", ADA)[0] == 400
    assert not len(node.store)
