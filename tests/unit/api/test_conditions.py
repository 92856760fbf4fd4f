"""Tests for conditional requests, with RFC 9110 headers or query parameters."""

import re

import pytest

from raftkv.api.route_list import list_routes
from raftkv.features.installed import FEATURES
from tests.support.api.client import Connection, Headers
from tests.support.api.node import RestNode
from tests.support.etcd.node import etcd_node
from tests.support.virtual_time import MemoryLoop

ABSENT = "/v1/kv/absent"
PRESENT = "/v1/kv/present"  # this key is at revision 2, and the store is at revision 3

# (headers, query, whether the write succeeds on a key at revision 2, whether it succeeds on an absent key)
WRITES: list[tuple[Headers, str, bool, bool]] = [
    ([("If-Match", '"2"')], "", True, False),
    ([("If-Match", '"1"')], "", False, False),
    ([("If-Match", '"1", "2"')], "", True, False),
    ([("If-Match", '"1","2" , "9"')], "", True, False),
    ([("If-Match", '"1"'), ("If-Match", '"2"')], "", True, False),
    ([("If-Match", ', "2",')], "", True, False),
    ([("If-Match", '"a,b", "2"')], "", True, False),
    ([("if-match", '"2"')], "", True, False),
    ([("If-Match", "*")], "", True, False),
    ([("If-Match", " * ")], "", True, False),
    ([("If-Match", 'W/"2"')], "", True, False),  # a proxy has compressed the response
    ([("If-Match", 'W/"1"')], "", False, False),
    ([("If-Match", '"2-json-gzip"')], "", True, False),
    ([("If-Match", '"1-json-gzip"')], "", False, False),
    ([("If-None-Match", '"2-json-gzip"')], "", False, True),
    ([("If-Match", '"x"')], "", False, False),  # not a revision
    ([("If-Match", '"02"')], "", False, False),
    ([("If-Match", '""')], "", False, False),
    ([("If-Match", '"0"')], "", False, False),  # no entity tag means "absent"
    ([("If-Match", '"99999999999999999999"')], "", False, False),
    ([("If-None-Match", "*")], "", False, True),
    ([("If-None-Match", '"2"')], "", False, True),
    ([("If-None-Match", 'W/"2"')], "", False, True),  # compares weakly
    ([("If-None-Match", '"1", "3"')], "", True, True),
    ([("If-None-Match", '"1"'), ("If-None-Match", '"2"')], "", False, True),
    ([("If-None-Match", '"x"')], "", True, True),
    ([], "?if_revision=2", True, False),
    ([], "?if_revision=1", False, False),
    ([], "?if_revision=0", False, True),
    ([], "?if_absent=true", False, True),
    ([], "?if_absent=1", False, True),
    ([], "?if_absent", False, True),
    ([], "?if_absent=false", True, True),
]


@pytest.fixture(autouse=True)
def _keys(client: Connection) -> None:
    for key in ("other", "present", "other"):
        client.request("PUT", f"/v1/kv/{key}", body=b"old")


@pytest.mark.mostly_slow
@pytest.mark.parametrize(("headers", "query", "if_present", "if_absent"), WRITES)
def test_conditional_put_applies_if_condition_holds_and_otherwise_gets_412(
    client: Connection, headers: Headers, query: str, if_present: bool, if_absent: bool
) -> None:
    present = client.request("PUT", PRESENT + query, headers, b"new")
    assert present.status == (200 if if_present else 412)
    assert client.request("GET", PRESENT).body == (b"new" if if_present else b"old")
    absent = client.request("PUT", ABSENT + query, headers, b"new")
    assert absent.status == (201 if if_absent else 412)
    assert client.request("GET", ABSENT).status == (200 if if_absent else 404)


@pytest.mark.mostly_slow
@pytest.mark.parametrize(("headers", "query", "if_present", "if_absent"), WRITES)
def test_conditional_delete_applies_if_condition_holds_and_otherwise_gets_412(
    client: Connection, headers: Headers, query: str, if_present: bool, if_absent: bool
) -> None:
    present = client.request("DELETE", PRESENT + query, headers)
    assert present.status == (200 if if_present else 412)
    assert client.request("GET", PRESENT).status == (404 if if_present else 200)
    absent = client.request("DELETE", ABSENT + query, headers)
    assert absent.status == (200 if if_absent else 412)
    if if_absent:
        assert absent.json["deleted"] == 0


@pytest.mark.parametrize(
    ("headers", "query", "wanted"),
    [
        ([("If-Match", '"1", "7"')], "", "revision 1 or 7"),
        ([("If-Match", '"x"')], "", "an ETag that this cluster hasn't issued"),
        ([("If-None-Match", '"2"')], "", "any revision but 2"),
        ([("If-None-Match", "*")], "", "it to be absent"),
        ([], "?if_revision=0", "revision none (absent)"),
    ],
)
def test_412_response_describes_failed_condition_and_current_revision(
    client: Connection, headers: Headers, query: str, wanted: str
) -> None:
    reply = client.request("PUT", PRESENT + query, headers, b"new")
    assert reply.headers["content-type"] == "application/problem+json"
    assert reply.json == {
        "type": "urn:raftkv:error:condition_failed",
        "title": "Condition failed",
        "status": 412,
        "detail": f"the key is at revision 2, but the request requires {wanted}",
        "code": "condition_failed",
        "outcome": "not_applied",
        "mod_revision": 2,
        "revision": 3,
    }


def test_failed_condition_on_absent_key_reports_mod_revision_zero(client: Connection) -> None:
    reply = client.request("PUT", ABSENT, [("If-Match", "*")], b"new")
    assert reply.json["detail"] == "the key doesn't exist, but the request requires it to exist"
    assert reply.json["mod_revision"] == 0


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ([("If-None-Match", '"2"')], 304),
        ([("If-None-Match", 'W/"2"')], 304),
        ([("If-None-Match", '"1", "2"')], 304),
        ([("If-None-Match", "*")], 304),
        ([("If-None-Match", '"1"')], 200),
        ([("If-Match", '"2"')], 200),
        ([("If-Match", "*")], 200),
        ([("If-Match", '"1"')], 412),
        ([("If-Match", 'W/"2"')], 200),
        ([("If-Match", 'W/"1"')], 412),
    ],
)
@pytest.mark.parametrize("method", ["GET", "HEAD"])
def test_conditional_read_returns_200_304_or_412_according_to_etag(
    client: Connection, method: str, headers: Headers, status: int
) -> None:
    reply = client.request(method, PRESENT, headers)
    assert reply.status == status
    if status == 304:
        assert reply.body == b""
        assert reply.headers["etag"] == '"2.0123456789abcdef"'
        assert reply.headers["raftkv-revision"] == "3"
        assert "content-type" not in reply.headers
    assert client.request(method, ABSENT, headers).status == 404
    assert client.request("GET", PRESENT).body == b"old", "the connection is still in step"


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("headers", "query"),
    [
        ([("If-Match", "2")], ""),
        ([("If-Match", '"2')], ""),
        ([("If-Match", '"1" "2"')], ""),
        ([("If-Match", "")], ""),
        ([("If-Match", ",")], ""),
        ([("If-Match", '*, "2"')], ""),
        ([("If-None-Match", "w/2")], ""),
        ([], "?if_revision=-1"),
        ([], "?if_revision="),
        ([], "?if_revision=1.0"),
        ([], "?if_revision=%D9%A2"),  # a digit, but not ASCII's
        ([], "?if_revision=1000000000000000000000"),
        ([], "?if_absent=yes"),
        ([("If-Match", '"2"'), ("If-None-Match", '"1"')], ""),
        ([("If-Match", '"2"')], "?if_revision=2"),
        ([], "?if_revision=2&if_absent=true"),
    ],
)
def test_malformed_or_multiple_conditions_are_rejected_with_400(
    node: RestNode, client: Connection, headers: Headers, query: str
) -> None:
    for method in ("PUT", "DELETE"):
        reply = client.request(method, PRESENT + query, headers, b"new")
        assert (reply.status, reply.json["code"]) == (400, "bad_request")
    assert node.store.revision == 3


# -- writes that evaluate no precondition ------------------------------------------------------------------

DATE = "Sat, 01 Jan 2000 00:00:00 GMT"
PRECONDITIONS = [("If-Match", '"999"'), ("if-none-match", "*"), ("If-Unmodified-Since", DATE)]


@pytest.mark.parametrize("header", PRECONDITIONS)
def test_every_writing_route_evaluates_a_false_precondition_or_rejects_it(
    client: Connection, header: tuple[str, str]
) -> None:
    evaluating_routes = []
    for route in list_routes(FEATURES):
        if route.method == "GET":
            continue
        path = route.path.replace("{key}", "present").replace("tokens/{id}", "tokens/shop~5f0c1a2b3c4d")
        path = re.sub(r"{\w+}", "1", path)
        reply = client.request(route.method, path, [header])
        if reply.status == 412:
            evaluating_routes.append(route.name)
        else:
            assert reply.status == 400, route.name
            assert f"can't evaluate {header[0].title()}" in reply.json["detail"], route.name
    assert evaluating_routes == ([] if header[1] == DATE else ["PUT /v1/kv/{key}", "DELETE /v1/kv/{key}"])
    assert client.request("GET", PRESENT).headers["raftkv-revision"] == "3"


@pytest.mark.parametrize("header", PRECONDITIONS)
def test_range_is_deleted_only_without_a_precondition_and_listed_with_one(
    client: Connection, header: tuple[str, str]
) -> None:
    assert client.request("DELETE", "/v1/kv?prefix=p", [header]).status == 400
    assert len(client.request("GET", "/v1/kv?prefix=p", [header]).json["items"]) == 1
    assert client.request("DELETE", "/v1/kv?prefix=p").json["deleted"] == 1


@pytest.mark.parametrize(("etag", "status"), [('"2"', 200), ('"1"', 412)])
def test_if_match_takes_the_place_of_if_unmodified_since(client: Connection, etag: str, status: int) -> None:
    headers = [("If-Match", etag), ("If-Unmodified-Since", DATE)]
    assert client.request("PUT", PRESENT, headers, b"new").status == status
    assert client.request("DELETE", "/v1/kv?prefix=p", headers).status == 400


def test_etcd_gateway_rejects_a_precondition(loop: MemoryLoop) -> None:
    with etcd_node(loop) as node, Connection(node) as client:
        body = b'{"key": "aw==", "value": "dg=="}'
        assert client.request("POST", "/v3/kv/put", [("If-None-Match", "*")], body).status == 400
        assert client.request("GET", "/v1/kv/k").status == 404
        assert client.request("POST", "/v3/kv/put", body=body).status == 200
