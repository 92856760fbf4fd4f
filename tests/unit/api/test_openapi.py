"""The OpenAPI document describes all routes, and what they accept."""

from __future__ import annotations

import re
from copy import deepcopy
from typing import Any

import pytest
import schemathesis
from aiohttp.web import Response

from raftkv.api.admin.cluster import get_status
from raftkv.api.http.documents import BASE64_SCHEMA, ApiDocument
from raftkv.api.http.openapi import build_openapi_document
from raftkv.api.http.parameters import KEY, integer_param
from raftkv.api.http.request import Request
from raftkv.api.http.routes import RouteTable, json_response_spec
from raftkv.errors import BadRequest
from tests.support.api.client import Connection
from tests.support.api.described import DOCUMENT, SCHEMA
from tests.support.api.error_codes import STATUS
from tests.support.api.node import LIMITS

PATHS: dict[str, dict[str, Any]] = DOCUMENT["paths"]
OPERATIONS = [(method.upper(), path) for path, methods in PATHS.items() for method in methods]
UNROUTED = {"method_not_allowed"}  # what is answered where there is no operation
TAKES = re.compile(r"unknown query parameter 'nonsense'; this request takes (.*)")


def filled(path: str) -> str:
    """A path that the template stands for."""
    return path.format(
        check="linearizable_read",
        key="k",
        file="style.css",
        name="n",
        shard="1",
        id="a~0123456789ab" if "tokens" in path else "1",
    )


def test_a_declared_parameter_is_parsed_and_described() -> None:
    """The same declaration does both."""
    routes = RouteTable("keys")
    depth = integer_param("depth", 1, 9, 3, "How deep")

    @routes.add("GET /v1/new/{key}", KEY, depth, returns=json_response_spec("It", {}))
    async def get_new(request: Request) -> Response:
        """Show something new.

        In detail.
        """
        raise NotImplementedError

    operation = build_openapi_document(routes.routes)["paths"]["/v1/new/{key}"]["get"]
    assert (operation["operationId"], operation["summary"]) == ("getNew", "Show something new")
    assert operation["description"] == "In detail."
    assert {"$ref": "#/components/parameters/depth"} in operation["parameters"]
    assert (depth.parse(b"9", LIMITS), depth.default) == (9, 3)
    with pytest.raises(BadRequest, match="depth must be a whole number from 1 to 9, got '10'"):
        depth.parse(b"10", LIMITS)


def test_bytes_that_may_be_null_are_described_as_they_are_sent() -> None:
    class Previous(ApiDocument):
        value: bytes | None

    routes = RouteTable("keys")
    routes.add("GET /previous", returns=json_response_spec("It", Previous))(get_status)
    assert build_openapi_document(routes.routes)["components"]["schemas"]["Previous"]["properties"] == {
        "value": {"type": ["string", "null"]},
        "value_base64": BASE64_SCHEMA,
    }


def test_two_parameters_must_not_have_the_same_name_in_the_document() -> None:
    routes = RouteTable("keys")
    for name, low in (("a", 1), ("b", 2)):
        depth = integer_param("depth", low, 9, 3, "How deep")
        routes.add(f"GET /{name}", depth, returns=json_response_spec("It", {}))(get_status)
    with pytest.raises(ValueError, match="two parameters are called depth"):
        build_openapi_document(routes.routes)


@pytest.mark.parametrize("path", PATHS)
def test_no_other_method_is_answered(client: Connection, path: str) -> None:
    reply = client.request("PATCH", filled(path))
    assert reply.status == 405
    assert set(reply.headers["allow"].split(", ")) == {method.upper() for method in PATHS[path]}


@pytest.mark.parametrize(("method", "path"), OPERATIONS)
def test_the_query_parameters_are_those_that_are_taken(client: Connection, method: str, path: str) -> None:
    if path.startswith(("/livez", "/ui")):  # probes and links have habits of their own
        assert client.request(method, f"{filled(path)}?nonsense=1").status == 200
        return
    reply = client.request(method, f"{filled(path)}?nonsense=1")
    assert reply.status == 400
    if method == "HEAD":  # as its GET, which says more
        return
    match = TAKES.fullmatch(reply.json["detail"])
    assert match is not None, reply.json
    taken = set() if match[1] == "none" else set(match[1].split(", "))
    described = {each["name"] for each in parameters(method, path) if each["in"] == "query"}
    assert taken == described


def test_what_varies_in_a_path_is_described() -> None:
    for method, path in OPERATIONS:
        names = [each["name"] for each in parameters(method, path) if each["in"] == "path"]
        assert names == re.findall(r"{(\w+)}", path)


def test_it_is_an_openapi_document() -> None:
    SCHEMA.validate()
    broken = deepcopy(DOCUMENT)
    broken["paths"]["/livez"]["get"]["responses"]["200"].pop("description")
    with pytest.raises(ValueError, match='"description" is a required property'):
        schemathesis.openapi.from_dict(broken).validate()


def test_every_code_is_answered_somewhere() -> None:
    known = {code: status for status, code in STATUS.values()}
    assert set(DOCUMENT["components"]["schemas"]["ProblemDetails"]["properties"]["code"]["enum"]) == set(
        known
    )
    answered: dict[str, int] = {}
    for response in DOCUMENT["components"]["responses"].values():
        only = response["content"]["application/problem+json"]["schema"]["allOf"][1]["properties"]
        status = only["status"]["minimum"]
        # With a `const`, openapi-python-client omits the response.
        assert only["status"] == {"type": "integer", "minimum": status, "maximum": status}
        answered |= dict.fromkeys(only["code"]["enum"], status)
    assert answered == {code: status for code, status in known.items() if code not in UNROUTED}


def test_it_is_served(client: Connection) -> None:
    reply = client.request("GET", "/openapi.json")
    assert (reply.status, reply.headers["content-type"]) == (200, "application/json")
    assert reply.json == DOCUMENT
    assert client.request("GET", "/openapi.json").json == DOCUMENT  # it is made once
    head = client.request("HEAD", "/openapi.json")
    assert (head.status, head.headers["content-length"]) == (200, reply.headers["content-length"])


def parameters(method: str, path: str) -> list[dict[str, Any]]:
    known = DOCUMENT["components"]["parameters"]
    listed = (PATHS[path].get(method.lower()) or PATHS[path][f"x-{method.lower()}"]).get("parameters", [])
    return [known[each["$ref"].rsplit("/", 1)[1]] for each in listed]
