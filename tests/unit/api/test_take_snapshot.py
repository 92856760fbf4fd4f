"""Tests for ``POST /v1/snapshot``, which makes the node take a snapshot immediately."""

import pytest

from raftkv.errors import Outcome, RaftkvError, SnapshotFailed, TimedOut
from tests.support.api.client import Connection
from tests.support.api.node import RestNode

PATH = "/v1/snapshot"


def test_response_reports_snapshot_index_term_time_and_size(node: RestNode, client: Connection) -> None:
    reply = client.request("POST", PATH)
    assert (reply.status, reply.json) == (200, {"index": 7, "term": 2, "time_ms": 5, "bytes": 900})


def test_timeout_defaults_to_maximum_and_invalid_query_is_rejected(
    node: RestNode, client: Connection
) -> None:
    assert client.request("POST", PATH).status == 200
    assert client.request("POST", f"{PATH}?timeout=1s").status == 200
    assert node.service.timeouts_ms == [57_000, 950]
    assert client.request("POST", f"{PATH}?timeout=61s").status == 400
    assert client.request("POST", f"{PATH}?depth=1").status == 400


@pytest.mark.parametrize(
    ("error", "told"),
    [
        (SnapshotFailed("full"), (503, "snapshot_failed", "not_applied")),
        (TimedOut("slow", outcome=Outcome.UNKNOWN), (504, "timeout", "unknown")),
    ],
)
def test_snapshot_error_maps_to_status_code_and_outcome(
    node: RestNode, client: Connection, error: RaftkvError, told: tuple[int, str, str]
) -> None:
    node.service.snapshot_error = error
    reply = client.request("POST", PATH)
    assert (reply.status, reply.json["code"], reply.json["outcome"]) == told


def test_delete_method_returns_405(node: RestNode, client: Connection) -> None:
    assert client.request("DELETE", PATH).status == 405
