"""Tests that the OpenAPI document is valid and matches the routes, their parameters and their errors."""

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
from tests.support.api.error_codes import STATUS
from tests.support.api.openapi_conformance import DOCUMENT, SCHEMA
from tests.support.api.routes import ROUTES, load_openapi_document
from tools.harness.api_limits import LIMITS

PATHS: dict[str, dict[str, Any]] = DOCUMENT["paths"]
OPERATIONS = [(method.upper(), path) for path, methods in PATHS.items() for method in methods]
UNROUTED = {"method_not_allowed"}  # error codes that belong to no operation
UNKNOWN_PARAMETER_ERROR = re.compile(r"unknown query parameter 'nonsense'; this request takes (.*)")


def fill_path_template(path: str) -> str:
    """Fill a path template with example values."""
    return path.format(
        check="linearizable_read",
        key="k",
        file="style.css",
        name="n",
        shard="1",
        id="a~0123456789ab" if "tokens" in path else "1",
    )


def test_parameter_declaration_drives_both_parsing_and_documentation() -> None:
    routes = RouteTable("keys")
    depth = integer_param("depth", 1, 9, 3, "How deep")

    @routes.add("GET /v1/new/{key}", KEY, depth, returns=json_response_spec("It", {}))
    async def get_new(request: Request) -> Response:
        """Show something new.

        In detail.
        """
        raise NotImplementedError

    operation = build_openapi_document(routes.routes, tags=())["paths"]["/v1/new/{key}"]["get"]
    assert (operation["operationId"], operation["summary"]) == ("getNew", "Show something new")
    assert operation["description"] == "In detail."
    assert {"$ref": "#/components/parameters/depth"} in operation["parameters"]
    assert (depth.parse(b"9", LIMITS), depth.default) == (9, 3)
    with pytest.raises(BadRequest, match="depth must be a whole number from 1 to 9, got '10'"):
        depth.parse(b"10", LIMITS)


def test_optional_bytes_field_is_documented_as_nullable_string_and_base64() -> None:
    class Previous(ApiDocument):
        value: bytes | None

    routes = RouteTable("keys")
    routes.add("GET /previous", returns=json_response_spec("It", Previous))(get_status)
    assert build_openapi_document(routes.routes, tags=())["components"]["schemas"]["Previous"][
        "properties"
    ] == {
        "value": {"type": ["string", "null"]},
        "value_base64": BASE64_SCHEMA,
    }


def test_different_parameters_with_same_name_raise_value_error() -> None:
    routes = RouteTable("keys")
    for name, low in (("a", 1), ("b", 2)):
        depth = integer_param("depth", low, 9, 3, "How deep")
        routes.add(f"GET /{name}", depth, returns=json_response_spec("It", {}))(get_status)
    with pytest.raises(ValueError, match="two parameters are called depth"):
        build_openapi_document(routes.routes, tags=())


@pytest.mark.mostly_slow
@pytest.mark.parametrize("path", PATHS)
def test_allow_header_of_405_lists_exactly_the_documented_methods(client: Connection, path: str) -> None:
    reply = client.request("PATCH", fill_path_template(path))
    assert reply.status == 405
    assert set(reply.headers["allow"].split(", ")) == {method.upper() for method in PATHS[path]}


@pytest.mark.mostly_slow
@pytest.mark.parametrize(("method", "path"), OPERATIONS)
def test_documented_query_parameters_match_accepted_parameters(
    client: Connection, method: str, path: str
) -> None:
    if path.startswith(("/livez", "/ui")):  # these routes ignore unknown parameters
        assert client.request(method, f"{fill_path_template(path)}?nonsense=1").status == 200
        return
    reply = client.request(method, f"{fill_path_template(path)}?nonsense=1")
    assert reply.status == 400
    if method == "HEAD":  # no body to check; the GET case covers the parameters
        return
    match = UNKNOWN_PARAMETER_ERROR.fullmatch(reply.json["detail"])
    assert match is not None, reply.json
    accepted = set() if match[1] == "none" else set(match[1].split(", "))
    described = {parameter["name"] for parameter in parameters(method, path) if parameter["in"] == "query"}
    assert accepted == described


def test_every_path_placeholder_is_documented_as_parameter() -> None:
    for method, path in OPERATIONS:
        names = [parameter["name"] for parameter in parameters(method, path) if parameter["in"] == "path"]
        assert names == re.findall(r"{(\w+)}", path)


def test_document_passes_openapi_schema_validation() -> None:
    SCHEMA.validate()
    broken = deepcopy(DOCUMENT)
    broken["paths"]["/livez"]["get"]["responses"]["200"].pop("description")
    with pytest.raises(ValueError, match='"description" is a required property'):
        schemathesis.openapi.from_dict(broken).validate()


def test_error_codes_are_documented_with_their_http_status() -> None:
    known = {code: status for status, code in STATUS.values()}
    assert set(DOCUMENT["components"]["schemas"]["ProblemDetails"]["properties"]["code"]["enum"]) == set(
        known
    )
    documented: dict[str, int] = {}
    for response in DOCUMENT["components"]["responses"].values():
        properties = response["content"]["application/problem+json"]["schema"]["allOf"][1]["properties"]
        status = properties["status"]["minimum"]
        # With a `const`, openapi-python-client omits the response.
        assert properties["status"] == {"type": "integer", "minimum": status, "maximum": status}
        documented |= dict.fromkeys(properties["code"]["enum"], status)
    assert documented == {code: status for code, status in known.items() if code not in UNROUTED}


def test_document_is_served_at_openapi_json(client: Connection) -> None:
    reply = client.request("GET", "/openapi.json")
    assert (reply.status, reply.headers["content-type"]) == (200, "application/json")
    assert reply.json == DOCUMENT
    assert client.request("GET", "/openapi.json").json == DOCUMENT  # served from the cache
    head = client.request("HEAD", "/openapi.json")
    assert (head.status, head.headers["content-length"]) == (200, reply.headers["content-length"])


def parameters(method: str, path: str) -> list[dict[str, Any]]:
    known = DOCUMENT["components"]["parameters"]
    listed = (PATHS[path].get(method.lower()) or PATHS[path][f"x-{method.lower()}"]).get("parameters", [])
    return [known[reference["$ref"].rsplit("/", 1)[1]] for reference in listed]


def test_no_two_features_or_the_core_declare_the_same_route_or_tag() -> None:
    """The router would silently serve only one of two such routes."""
    assert len({route.name for route in ROUTES}) == len(ROUTES)
    tags = [tag["name"] for tag in load_openapi_document()["tags"]]
    assert len(set(tags)) == len(tags)
