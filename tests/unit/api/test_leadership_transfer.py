"""Tests for leadership transfer with ``POST /v1/cluster/leader``."""

import pytest

from raftkv.base.text import format_size
from raftkv.errors import BadRequest, NoSuccessor, Outcome, TimedOut
from tests.support.api.client import Connection
from tests.support.api.node import RestNode

PATH = "/v1/cluster/leader"


@pytest.mark.parametrize(
    ("body", "leader"),
    [(b'{"id": "n2"}', "n2"), (b"{}", "n3"), (b'{"id": null}', "n3"), (b"", "n3"), (None, "n3")],
)
def test_transfer_endpoint_returns_requested_or_default_target_as_new_leader(
    node: RestNode, client: Connection, body: bytes | None, leader: str
) -> None:
    reply = client.request("POST", PATH, body=body)
    assert (reply.status, reply.json) == (200, {"leader": leader, "term": 7})
    assert node.service.leader == leader


def test_transfer_gets_95_percent_of_requested_or_default_timeout(node: RestNode, client: Connection) -> None:
    assert client.request("POST", f"{PATH}?timeout=1s", body=b"{}").status == 200
    assert client.request("POST", PATH, body=b"{}").status == 200
    assert node.service.timeouts_ms == [950, 4750]


@pytest.mark.parametrize(
    "body", [b"n2", b"[]", b'"n2"', b'{"id": 2}', b'{"node": "n2"}', b'{"id": "n2", "x": 1}', b"\xff", b"{"]
)
def test_invalid_body_returns_400_without_starting_transfer(
    node: RestNode, client: Connection, body: bytes
) -> None:
    reply = client.request("POST", PATH, body=body)
    assert (reply.status, reply.json["code"]) == (400, "bad_request")
    assert node.service.timeouts_ms == []


@pytest.mark.parametrize("length", [4097, 10_000])
def test_body_over_4_kib_returns_413(node: RestNode, client: Connection, length: int) -> None:
    reply = client.request("POST", PATH, body=b" " * length)
    assert (reply.status, reply.json["code"]) == (413, "too_large")
    assert (
        reply.json["detail"]
        == f"the body is {format_size(length - 4096)} over the limit of 4.0 KiB (a fixed limit)"
    )
    assert client.request("POST", PATH, body=b" " * 4096).status == 200


def test_oversized_chunked_body_returns_413(node: RestNode, client: Connection) -> None:
    headers = [("Transfer-Encoding", "chunked")]
    client.send(b"")
    reply = client.request("POST", PATH, headers, b"1388\r\n" + b" " * 5000 + b"\r\n0\r\n\r\n")
    assert (reply.status, reply.json["code"]) == (413, "too_large")


def test_incomplete_body_times_out_with_408(node: RestNode, client: Connection) -> None:
    client.send(b"POST /v1/cluster/leader?timeout=50ms HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n{")
    reply = client.read_response("POST")
    assert reply.status == 408
    assert reply.json["detail"] == "the body did not arrive within the request's timeout"


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (BadRequest("'n9' is not a member of this cluster"), 400),
        (NoSuccessor("no other member could take over"), 503),
        (TimedOut("n2 did not take over in time", outcome=Outcome.UNKNOWN, leader="n1"), 504),
    ],
    ids=str,
)
def test_transfer_error_maps_to_status_detail_and_outcome(
    node: RestNode, client: Connection, error: BadRequest | NoSuccessor | TimedOut, status: int
) -> None:
    node.service.transfer_error = error
    reply = client.request("POST", PATH, body=b'{"id": "n2"}')
    assert (reply.status, reply.json["detail"]) == (status, str(error))
    assert reply.json["outcome"] == error.outcome


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
def test_methods_other_than_get_and_post_return_405(client: Connection, method: str) -> None:
    reply = client.request(method, PATH)
    assert (reply.status, reply.headers["allow"]) == (405, "GET, HEAD, POST")


def test_unknown_query_parameter_returns_400(client: Connection) -> None:
    assert client.request("POST", f"{PATH}?to=n2", body=b"{}").status == 400
