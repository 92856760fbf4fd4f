"""Tests for the streams at ``/v1/elections/{name}/observe`` and ``/v1/services/{name}?watch=true``."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from raftkv.errors import NoQuorum
from tests.support.api.client import Connection, open_streaming_response
from tests.support.api.node import RestNode


@contextmanager
def open_event_stream(node: RestNode, path: str) -> Iterator[Iterator[dict[str, Any]]]:
    with open_streaming_response(node, path, [("Accept", "application/x-ndjson")]) as response:
        assert response.status == 200
        yield (json.loads(line) for line in response)


def test_election_stream_sends_current_leader_then_each_change(node: RestNode, client: Connection) -> None:
    def campaign(value: str) -> None:
        body = b'{"ttl": "10s", "value": "%s"}' % value.encode()
        assert client.request("POST", "/v1/elections/e", body=body).status == 200

    with open_event_stream(node, "/v1/elections/e/observe") as events:
        assert next(events) == {"event": "leader", "name": "e", "leader": None}
        campaign("one")
        assert next(events)["leader"] == {"lease": 1, "fencing_token": 1, "value": "one"}
        client.request("POST", "/v1/elections/other", body=b'{"ttl": "10s"}')
        client.request("PUT", "/v1/elections/e?lease=1", body=b'{"value": "uno"}')
        assert next(events)["leader"] == {"lease": 1, "fencing_token": 1, "value": "uno"}
        client.request("DELETE", "/v1/elections/e?lease=1")
        assert next(events)["leader"] is None
        campaign("two")
        assert next(events)["leader"]["value"] == "two"
    with open_event_stream(node, "/v1/elections/e/observe") as events:
        assert next(events)["leader"]["value"] == "two"


def test_service_stream_sends_instance_list_after_changes(node: RestNode, client: Connection) -> None:
    def instances(event: dict[str, Any]) -> list[str]:
        assert (event["event"], event["name"]) == ("instances", "web")
        return [instance["id"] for instance in event["instances"]]

    with open_event_stream(node, "/v1/services/web?watch=true") as events:
        assert instances(next(events)) == []
        for name in ("a", "b"):
            body = b'{"id": "%s", "address": "x:1", "ttl": "10s"}' % name.encode()
            assert client.request("POST", "/v1/services/web", body=body).status == 201
        while (now := instances(next(events))) != ["a", "b"]:
            assert now == ["a"]
        client.request("DELETE", "/v1/leases/1")
        assert instances(next(events)) == ["b"]


@pytest.mark.parametrize("path", ["/v1/elections/e/observe", "/v1/services/web?watch=true"])
def test_opening_stream_needs_quorum_unless_consistency_is_stale(
    node: RestNode, client: Connection, path: str
) -> None:
    node.service.barrier_error = NoQuorum("no leader")
    assert client.request("GET", path).status == 503
    stale = f"{path}{'&' if '?' in path else '?'}consistency=stale"
    with open_event_stream(node, stale) as events:
        assert next(events)["event"] in ("leader", "instances")


def test_stream_request_with_invalid_path_query_or_method_is_rejected(client: Connection) -> None:
    assert client.request("GET", "/v1/locks/x/observe").status == 400
    assert client.request("GET", "/v1/elections//observe").status == 400
    assert client.request("GET", "/v1/elections/e/observe?watch=true").status == 400
    assert client.request("POST", "/v1/elections/e/observe").headers["allow"] == "GET, HEAD"
    assert client.request("GET", "/v1/services/web?watch=maybe").status == 400
