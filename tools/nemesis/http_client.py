"""An HTTP client for single-key operations, which reports their outcomes for the history.

A request is never retried. If it was certainly not sent, it failed; if it may have been sent, but there was
no response, its outcome is unknown. Times are from ``time.monotonic``, which all processes of a machine
share. A response that the API doesn't define for the request (400, 500) is a bug: ``UnexpectedResponse``.
"""

import math
import time
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote, urlencode

from raftkv.verify.history import (
    Action,
    Condition,
    ConditionKind,
    ConditionNotMet,
    Delete,
    DeleteResult,
    Get,
    Item,
    List,
    ListResult,
    Operation,
    Put,
    ReadResult,
    RecordedOutcome,
    Result,
    WriteResult,
)
from tools.harness.connection import NoResponse, RawHttpConnection, RawResponse, RequestNotSent

# The client's timeout is longer than the server's, which should respond first.
EXTRA_TIMEOUT_S = 1.0
# The cluster can't process the request now. 507: too many disks are nearly full.
UNAVAILABLE = (429, 503, 504, 507)


class UnexpectedResponse(Exception):
    """The API doesn't define this response."""


async def perform_action(
    connection: RawHttpConnection,
    client: str,
    action: Action,
    timeout_ms: int,
    consistency: Mapping[str, str] | None = None,
) -> Operation:
    """Send the request for ``action``, and return the operation for the history.

    ``consistency`` holds extra query parameters for a read. Raises UnexpectedResponse.
    """
    method, path, query, headers, body = _build_request(action)
    target = f"{path}?{urlencode({**query, **(consistency or {}), 'timeout': f'{timeout_ms}ms'})}"
    call = time.monotonic()
    try:
        timeout_s = timeout_ms / 1000 + EXTRA_TIMEOUT_S
        response = await connection.request(method, target, timeout_s, headers, body)
    except RequestNotSent:
        return Operation(client, action, call, time.monotonic(), RecordedOutcome.FAIL)
    except NoResponse:
        return Operation(client, action, call, math.inf, RecordedOutcome.UNKNOWN)
    end = time.monotonic()
    if response.status in UNAVAILABLE:
        outcome = (
            RecordedOutcome.FAIL if response.json["outcome"] == "not_applied" else RecordedOutcome.UNKNOWN
        )
        return Operation(client, action, call, end if outcome is RecordedOutcome.FAIL else math.inf, outcome)
    return Operation(client, action, call, end, RecordedOutcome.OK, _parse_result(action, response))


def _build_request(action: Action) -> tuple[str, str, dict[str, str], dict[str, str], bytes]:
    """Return the method, path, query, headers and body for ``action``."""
    stale = {"consistency": "stale"} if isinstance(action, Get | List) and action.stale else {}
    match action:
        case Put(key, value, condition):
            return "PUT", kv_path(key), {}, _build_condition_headers(condition), value
        case Delete(key, condition):
            return "DELETE", kv_path(key), {}, _build_condition_headers(condition), b""
        case Get(key):
            return "GET", kv_path(key), stale, {}, b""
        case List(start, end, limit, reverse):
            query = {"start": start.decode(), "limit": str(limit)} | ({"reverse": "true"} if reverse else {})
            return "GET", "/v1/kv", query | ({} if end is None else {"end": end.decode()}) | stale, {}, b""
    raise ValueError(f"No API request for {action}")


def kv_path(key: str | bytes) -> str:
    return f"/v1/kv/{quote(key, safe='')}"


def _build_condition_headers(condition: Condition | None) -> dict[str, str]:
    if condition is None:
        return {}
    tags = ", ".join(f'"{revision}"' for revision in condition.revisions)
    match condition.kind:
        case ConditionKind.EXISTS:
            return {"If-Match": "*"}
        case ConditionKind.ABSENT:
            return {"If-None-Match": "*"}
        case ConditionKind.REVISION_IN:
            return {"If-Match": tags}
        case ConditionKind.REVISION_NOT_IN:
            return {"If-None-Match": tags}


def _parse_result(action: Action, response: RawResponse) -> Result:
    status = response.status
    headers = response.headers
    match action:
        case Put() if status in (200, 201):
            body = response.json
            if body["created"] != (status == 201) or body["created"] != (body["version"] == 1):
                raise UnexpectedResponse(f"{action}: {status} {response.body!r}")
            return WriteResult(body["revision"], body["version"])
        case Delete() if status == 200:
            return DeleteResult(response.json["deleted"], response.json["revision"])
        case Put() | Delete() if status == 412:
            return ConditionNotMet(response.json["mod_revision"], response.json["revision"])
        case Get() if status == 200:
            created, modified, version = (
                int(headers[f"raftkv-{name}"]) for name in ("create-revision", "mod-revision", "version")
            )
            item = Item(response.body, created, modified, version)
            return ReadResult(item, int(headers["raftkv-revision"]))
        case Get() if status == 404:
            return ReadResult(None, response.json["revision"])
        case List() if status == 200:
            body = response.json
            items = tuple(_parse_item(item) for item in body["items"])
            return ListResult(items, body["cursor"] is not None, body["revision"])
    raise UnexpectedResponse(f"{action}: {status} {response.body[:300]!r}")


def _parse_item(item: dict[str, Any]) -> tuple[bytes, Item]:
    return item["key"].encode(), Item(
        item["value"].encode(), item["create_revision"], item["mod_revision"], item["version"]
    )
