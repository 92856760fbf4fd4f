"""Tests for Prometheus service discovery at ``/v1/prometheus/services``.

``tests/system/deploy/test_prometheus_discovery.py`` runs against a real Prometheus.
"""

import json
from typing import Any

import pytest

from tests.support.api.accounts import ROOT_TOKEN
from tests.support.api.client import Connection
from tests.support.api.groups import KEY, GroupPair
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop
from tools.harness.encoded import encode_tick

ALL = "/v1/prometheus/services"


def register(client: Connection, service: str, **fields: Any) -> None:
    body = json.dumps({"id": "i", "address": "a:80", "ttl": "1h"} | fields).encode()
    assert client.request("POST", f"/v1/services/{service}", body=body).status == 201


def targets(groups: list[dict[str, Any]]) -> list[str]:
    return [target for group in groups for target in group["targets"]]


@pytest.mark.parametrize("path", [ALL, f"{ALL}/web"])
def test_instance_is_listed_as_target_until_its_lease_expires(
    node: RestNode, client: Connection, path: str
) -> None:
    register(client, "web", ttl="10s", meta={"zone": "a"})
    reply = client.request("GET", path)
    labels = {
        "__meta_raftkv_service": "web",
        "__meta_raftkv_id": "i",
        "__meta_raftkv_address": "a:80",
        "__meta_raftkv_meta_zone": "a",
    }
    assert reply.headers["content-type"] == "application/json"
    assert reply.json == [{"targets": ["a:80"], "labels": labels}]
    node.service.time_ms = 10_000
    node.run(node.service.propose(encode_tick()))
    reply = client.request("GET", path)
    assert (reply.status, reply.json) == (200, [])


def test_targets_are_listed_as_host_and_port_for_named_or_all_services(client: Connection) -> None:
    register(client, "web", address="http://user@w:80/shop?a@b")
    register(client, "web2", address="[::1]:80")
    assert targets(client.request("GET", f"{ALL}/web").json) == ["w:80"]
    assert targets(client.request("GET", ALL).json) == ["w:80", "[::1]:80"]


@pytest.mark.parametrize(
    ("meta", "labels"),
    [
        (None, {}),
        (["a"], {}),
        ({"a.b/é": "é", "none": None}, {"a_b__": "é"}),
        ({"port": 80, "on": True, "tags": ["a"]}, {"port": "80", "on": "true", "tags": '["a"]'}),
    ],
)
def test_instance_metadata_is_converted_to_valid_labels(
    client: Connection, meta: Any, labels: dict[str, str]
) -> None:
    register(client, "%FF", meta=meta)
    expected = {"service": "\\xff", "id": "i", "address": "a:80"}
    expected |= {f"meta_{name}": value for name, value in labels.items()}
    (group,) = client.request("GET", ALL).json
    assert group["labels"] == {f"__meta_raftkv_{name}": value for name, value in expected.items()}


def test_large_target_list_is_not_truncated(client: Connection) -> None:
    for number in range(45):
        register(client, f"s{number:03}", address=f"a:{number}", meta={"note": "n" * 3500})
    assert targets(client.request("GET", ALL).json) == [f"a:{number}" for number in range(45)]


def test_each_node_of_secured_sharded_store_lists_targets_of_all_groups(loop: MemoryLoop) -> None:
    groups = GroupPair(loop, ROOT_TOKEN)
    try:
        groups.move("g2")
        for service, address in (("web", "w:80"), (KEY, "k:80")):
            body = {"id": "i", "address": address, "ttl": "1h"}
            assert groups.request(groups.home, "POST", f"/v1/services/{service}", body).status == 201
        for node in (groups.home, groups.other):
            assert targets(groups.request(node, "GET", ALL).json) == ["k:80", "w:80"]
            assert targets(groups.request(node, "GET", f"{ALL}/{KEY}").json) == ["k:80"]
    finally:
        groups.close()
