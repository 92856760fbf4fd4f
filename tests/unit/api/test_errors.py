"""Tests for error responses: problem documents with an outcome, wherever the error was raised."""

from collections.abc import MutableMapping
from typing import Any

import pytest

from raftkv import errors
from raftkv.errors import (
    Outcome,
    RaftkvError,
    TimedOut,
)
from tests.support.api.client import Connection, Reply
from tests.support.api.error_codes import STATUS
from tests.support.api.node import RestNode
from tests.support.api.routes import ROUTES


def send_kv_requests(client: Connection, *, writes: bool) -> list[Reply]:
    if writes:
        return [client.request("PUT", "/v1/kv/a", body=b"v"), client.request("DELETE", "/v1/kv/a")]
    return [client.request("GET", "/v1/kv/a"), client.request("GET", "/v1/kv")]


def test_http_status_test_cases_cover_all_error_classes_except_lease_lost() -> None:
    """Only clients raise ``LeaseLost`` itself."""
    error_classes = {
        cls for cls in vars(errors).values() if isinstance(cls, type) and issubclass(cls, RaftkvError)
    }
    assert set(STATUS) == error_classes - {errors.LeaseLost}


@pytest.mark.mostly_slow
@pytest.mark.parametrize("kind", STATUS, ids=lambda kind: kind.code)
@pytest.mark.parametrize("outcome", Outcome)
def test_service_error_becomes_problem_document_with_matching_status(
    node: RestNode, client: Connection, kind: type[RaftkvError], outcome: Outcome
) -> None:
    error = kind("what happened", outcome=outcome, leader="n3", retry_after_ms=1500, extra={"more": [1]})
    node.service.propose_error = node.service.barrier_error = error
    status, code = STATUS[kind]
    for reply in send_kv_requests(client, writes=True) + send_kv_requests(client, writes=False):
        assert reply.status == status
        assert reply.headers["content-type"] == "application/problem+json"
        assert reply.headers["retry-after"] == "2", "in seconds, rounded up"
        assert reply.json == {
            "type": f"urn:raftkv:error:{code}",
            "title": kind.title,
            "status": status,
            "detail": "what happened",
            "code": code,
            "outcome": outcome.value,
            "leader": "n3",
            "retry_after_ms": 1500,
            "more": [1],
        }


def test_error_response_omits_unset_fields_and_headers(node: RestNode, client: Connection) -> None:
    node.service.propose_error = TimedOut("no answer", outcome=Outcome.UNKNOWN)
    reply = client.request("PUT", "/v1/kv/a", body=b"v")
    assert set(reply.json) == {"type", "title", "status", "detail", "code", "outcome"}
    assert "retry-after" not in reply.headers
    assert "allow" not in reply.headers


@pytest.mark.parametrize("error", [RuntimeError("secret"), KeyError("k"), TimeoutError(), OSError(5, "io")])
def test_unexpected_exception_is_logged_and_gets_500_with_unknown_outcome(
    node: RestNode,
    client: Connection,
    log_lines: list[MutableMapping[str, Any]],
    error: Exception,
) -> None:
    node.service.propose_error = node.service.barrier_error = error
    for reply in send_kv_requests(client, writes=True) + send_kv_requests(client, writes=False):
        assert (reply.status, reply.json["code"]) == (500, "internal")
        assert reply.json["outcome"] == "unknown"
        assert "secret" not in reply.body.decode()
    assert [line["event"] for line in log_lines if line["log_level"] == "error"] == ["Request failed"] * 4
    assert node.service.metrics.errors == {"internal": 4}
    node.service.propose_error = None
    assert client.request("PUT", "/v1/kv/a", body=b"v").status == 201, "the connection goes on"


@pytest.mark.parametrize(
    ("method", "target", "allow"),
    [
        ("POST", "/v1/kv/a", "DELETE, GET, HEAD, PUT"),
        ("PATCH", "/v1/kv/a", "DELETE, GET, HEAD, PUT"),
        ("PUT", "/v1/kv", "DELETE, GET, HEAD"),
        ("POST", "/v1/kv", "DELETE, GET, HEAD"),
        ("POST", "/v1/status", "GET, HEAD"),
        ("PUT", "/v1/cluster", "GET, HEAD"),
        ("DELETE", "/livez", "GET, HEAD"),
        ("TRACE", "/readyz", "GET, HEAD"),
    ],
)
def test_unsupported_method_gets_405_with_allow_header(
    client: Connection, method: str, target: str, allow: str
) -> None:
    reply = client.request(method, target)
    assert (reply.status, reply.json["code"], reply.json["outcome"]) == (
        405,
        "method_not_allowed",
        "not_applied",
    )
    assert reply.headers["allow"] == reply.json["allow"] == allow


@pytest.mark.parametrize(
    "target",
    ["/v1", "/v1/", "/v1/KV/a", "/v1/kva", "/v2/kv/a", "//v1/kv/a", "/v1/kv%2Fa", "/v1/../v1/kv/a"],
)
def test_unknown_path_gets_404_problem_document(client: Connection, target: str) -> None:
    for method in ("GET", "PUT", "PATCH"):
        reply = client.request(method, target)
        assert (reply.status, reply.json["code"]) == (404, "not_found")
        assert reply.headers["content-type"] == "application/problem+json"


def test_slash_in_a_name_gets_advice_on_every_route(client: Connection) -> None:
    routes = [route for route in ROUTES if "{name}" in route.path]
    assert routes
    for route in routes:
        reply = client.request(route.method, route.path.format(name="team/web", id="7"))
        assert (reply.status in (400, 405), "%2F" in reply.json["detail"]) == (True, True), route.name


@pytest.mark.parametrize("path", ["/v1/kv/a/b", "/v1/services/web", "/v1/queues/mail/take"])
def test_wrong_method_gets_no_advice_about_slashes(client: Connection, path: str) -> None:
    reply = client.request("PATCH", path)
    assert (reply.status, "%2F" in reply.json["detail"]) == (405, False)


@pytest.mark.parametrize("target", ["/v1/kv?prefix=größe", "/v1/kv/größe", "/v1/kv?prefix=a b", "/v1/kv/a b"])
def test_unencoded_url_gets_advice_to_percent_encode(client: Connection, target: str) -> None:
    reply = client.request("GET", target.encode())
    assert (reply.status, b"percent-encode" in reply.body) == (400, True)


@pytest.mark.parametrize("data", [b"\x16\x03\x01\x02\x00\x01", b"GET /v1/kv HTTP/1.1\r\nno colon\r\n\r\n"])
def test_other_invalid_http_gets_no_advice_about_urls(client: Connection, data: bytes) -> None:
    client.send(data)
    reply = client.read_response()
    assert (reply.status, b"percent-encode" in reply.body) == (400, False)


@pytest.mark.parametrize("method", ["PUT", "POST", "PATCH", "DELETE"])
def test_write_to_root_gets_404_instead_of_index(client: Connection, method: str) -> None:
    reply = client.request(method, "/")
    assert (reply.status, reply.json["code"]) == (404, "not_found")


@pytest.mark.parametrize("key", ["users/", "/", "a%20b%2B%26%23%25%3D%7B/", "%C3%A9%FF/", "%00a/"])
def test_missing_key_that_ends_in_slash_suggests_listing_that_works(client: Connection, key: str) -> None:
    without_children = client.request("GET", f"/v1/kv/{key}")
    client.request("PUT", f"/v1/kv/{key}1")
    client.request("PUT", "/v1/kv/other")
    reply = client.request("GET", f"/v1/kv/{key}")
    assert (reply.status, reply.json["code"]) == (404, "key_not_found")
    assert reply.json["detail"] == without_children.json["detail"]

    suggestion = reply.json["detail"].split()[-1]
    assert suggestion == f"/v1/kv?prefix={key}"
    assert len(client.request("GET", suggestion).json["items"]) == 1


def test_other_missing_key_gets_no_suggestion(client: Connection) -> None:
    assert client.request("GET", "/v1/kv/users/1").json["detail"] == "there is no such key"


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("method", "target"),
    [
        ("GET", "/v1/kv/a?consistensy=stale"),
        ("GET", "/v1/kv/a?consistency=leased"),
        ("GET", "/v1/kv/a?max_staleness=1s"),
        ("GET", "/v1/kv/a?consistency=linearizable&max_staleness=1s"),
        ("GET", "/v1/kv?consistency=lease&max_staleness=1s"),
        ("GET", "/v1/kv/a?consistency=stale&max_staleness=x"),
        ("GET", "/v1/kv/a?consistency=stale&max_staleness=0s"),
        ("GET", "/v1/kv/a?min_revision=-1"),
        ("GET", "/v1/kv/a?min_revision=new"),
        ("GET", "/v1/kv/a?min_revision=1000000000000000000"),
        ("PUT", "/v1/kv/a?min_revision=1"),
        ("GET", "/v1/kv/a?consistency=stale&consistency=linearizable"),
        ("GET", "/v1/kv/a?if_revision=1"),
        ("GET", "/v1/kv/a?format=xml"),
        ("GET", "/v1/kv/a?timeout=soon"),
        ("GET", "/v1/kv/a?=1"),
        ("PUT", "/v1/kv/a?consistency=linearizable"),
        ("PUT", "/v1/kv/a?tll=30s"),
        ("PUT", "/v1/kv/a?timeout=61s"),
        ("DELETE", "/v1/kv/a?if_absent=true&if_absent=true"),
        ("GET", "/v1/status?x=1"),
        ("GET", "/v1/cluster?x"),
        ("GET", "/readyz?verbos"),
        ("GET", "/readyz?verbose=2"),
    ],
)
def test_invalid_query_gets_400_without_contacting_cluster(
    node: RestNode, client: Connection, method: str, target: str
) -> None:
    reply = client.request(method, target, body=b"v" if method == "PUT" else None)
    assert (reply.status, reply.json["code"], reply.json["outcome"]) == (400, "bad_request", "not_applied")
    assert node.service.timeouts_ms == [], "refused before anything is asked of the cluster"
    assert client.request("GET", "/livez").status == 200


@pytest.mark.parametrize("query", ["", "?", "?&", "?&&timeout=1s&"])
def test_empty_query_string_and_stray_ampersands_are_accepted(client: Connection, query: str) -> None:
    assert client.request("PUT", f"/v1/kv/a{query}", body=b"v").status == 201


def test_request_for_missing_key_is_logged_once_at_debug_level(
    client: Connection, log_lines: list[MutableMapping[str, Any]]
) -> None:
    client.request("GET", "/v1/kv/a%2Fb")
    (line,) = log_lines
    assert (line["event"], line["log_level"]) == ("request", "debug")
    assert (line["method"], line["path"], line["status"]) == ("GET", "/v1/kv/a%2Fb", 404)
