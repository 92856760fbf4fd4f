"""Tests for how the nemesis HTTP clients send requests and record their outcomes."""

import asyncio
import json
import math
from pathlib import Path
from random import Random

import pytest
from aiohttp import web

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
    Put,
    ReadResult,
    RecordedOutcome,
    Result,
    WriteResult,
)
from tests.support.tools.fake_node import PORT, Handler, respond_with, serve_fake_node
from tools.harness.connection import RawHttpConnection
from tools.nemesis.client import WorkloadClient, flatten_exceptions
from tools.nemesis.http_client import UNAVAILABLE, UnexpectedResponse, perform_action
from tools.nemesis.request_log import LoggedRequest, read_requests, to_json

TIMEOUT_MS = 2_000
ITEM = {"key": "a", "value": "v", "create_revision": 1, "mod_revision": 3, "version": 2, "content_type": None}
REVISIONS = {
    "Raftkv-Revision": "7",
    "Raftkv-Create-Revision": "1",
    "Raftkv-Mod-Revision": "3",
    "Raftkv-Version": "2",
}


@pytest.mark.parametrize(
    ("action", "handler", "result"),
    [
        (
            Put(b"a", b"v"),
            respond_with(201, {"revision": 7, "version": 1, "created": True}),
            WriteResult(7, 1),
        ),
        (
            Put(b"a", b"v"),
            respond_with(200, {"revision": 7, "version": 2, "created": False}),
            WriteResult(7, 2),
        ),
        (Put(b"a", b"v"), respond_with(412, {"mod_revision": 3, "revision": 7}), ConditionNotMet(3, 7)),
        (Delete(b"a"), respond_with(200, {"deleted": 1, "revision": 7}), DeleteResult(1, 7)),
        (Delete(b"a"), respond_with(200, {"deleted": 0, "revision": 7}), DeleteResult(0, 7)),
        (Delete(b"a"), respond_with(412, {"mod_revision": 0, "revision": 7}), ConditionNotMet(0, 7)),
        (Get(b"a"), respond_with(200, b"v", REVISIONS), ReadResult(Item(b"v", 1, 3, 2), 7)),
        (Get(b"a", stale=True), respond_with(404, {"revision": 7}), ReadResult(None, 7)),
        (
            List(),
            respond_with(200, {"items": [ITEM], "cursor": "c", "revision": 7}),
            ListResult(((b"a", Item(b"v", 1, 3, 2)),), True, 7),
        ),
    ],
)
async def test_definite_response_is_recorded_as_ok_with_parsed_result(
    action: Action, handler: Handler, result: Result
) -> None:
    async with serve_fake_node(handler) as connection:
        operation = await perform_action(connection, "c", action, TIMEOUT_MS)
    assert (operation.client, operation.action, operation.outcome) == ("c", action, RecordedOutcome.OK)
    assert operation.result == result
    assert operation.call <= operation.end < math.inf


@pytest.mark.parametrize("status", UNAVAILABLE)
@pytest.mark.parametrize(
    ("result", "outcome"), [("not_applied", RecordedOutcome.FAIL), ("unknown", RecordedOutcome.UNKNOWN)]
)
async def test_unavailable_response_is_recorded_as_fail_or_unknown_by_outcome_field(
    status: int, result: str, outcome: RecordedOutcome
) -> None:
    async with serve_fake_node(respond_with(status, {"outcome": result})) as connection:
        operation = await perform_action(connection, "c", Put(b"a", b"v"), TIMEOUT_MS)
    assert (operation.outcome, operation.result) == (outcome, None)
    assert math.isinf(operation.end) == (outcome is RecordedOutcome.UNKNOWN)


@pytest.mark.parametrize(
    ("action", "handler"),
    [
        (Put(b"a", b"v"), respond_with(500, {})),
        (Put(b"a", b"v"), respond_with(400, {})),
        (Put(b"a", b"v"), respond_with(404, {})),
        (Put(b"a", b"v"), respond_with(201, {"revision": 7, "version": 2, "created": True})),
        (Get(b"a"), respond_with(304, b"", REVISIONS)),
    ],
)
async def test_unexpected_status_or_inconsistent_body_raises(action: Action, handler: Handler) -> None:
    async with serve_fake_node(handler) as connection:
        with pytest.raises(UnexpectedResponse):
            await perform_action(connection, "c", action, TIMEOUT_MS)


async def test_refused_connection_is_recorded_as_failure() -> None:
    operation = await perform_action(RawHttpConnection("127.0.0.1", PORT), "c", Put(b"a", b"v"), TIMEOUT_MS)
    assert operation.outcome is RecordedOutcome.FAIL


async def test_broken_connection_is_recorded_as_unknown_and_not_retried() -> None:
    """The request isn't retried, even on a reused connection, where HTTP clients often do that."""
    methods: list[str] = []

    async def break_second(request: web.BaseRequest) -> web.Response:
        methods.append(request.method)
        if len(methods) == 2:
            assert request.transport is not None
            request.transport.abort()
        return web.json_response({"deleted": 0, "revision": len(methods)})

    async with serve_fake_node(break_second) as connection:
        outcomes = [
            (await perform_action(connection, "c", Delete(b"a"), TIMEOUT_MS)).outcome for _ in range(3)
        ]
    assert outcomes == [RecordedOutcome.OK, RecordedOutcome.UNKNOWN, RecordedOutcome.OK]
    assert len(methods) == 3


async def test_timed_out_request_is_recorded_as_unknown() -> None:
    hanging = asyncio.Event()

    async def hang(request: web.BaseRequest) -> web.Response:
        await hanging.wait()
        return web.Response()

    async with serve_fake_node(hang) as connection:
        operation = await perform_action(connection, "c", Put(b"a", b"v"), TIMEOUT_MS)
        assert (operation.outcome, operation.end) == (RecordedOutcome.UNKNOWN, math.inf)
        hanging.set()


@pytest.mark.parametrize(
    ("condition", "header"),
    [
        (Condition(ConditionKind.EXISTS), ("If-Match", "*")),
        (Condition(ConditionKind.ABSENT), ("If-None-Match", "*")),
        (Condition(ConditionKind.REVISION_IN, (3, 4)), ("If-Match", '"3", "4"')),
        (Condition(ConditionKind.REVISION_NOT_IN, (3,)), ("If-None-Match", '"3"')),
    ],
)
async def test_condition_is_sent_as_if_match_or_if_none_match_header(
    condition: Condition, header: tuple[str, str]
) -> None:
    requests: list[web.BaseRequest] = []

    async def record(request: web.BaseRequest) -> web.Response:
        requests.append(request)
        return web.json_response({"mod_revision": 1, "revision": 1}, status=412)

    async with serve_fake_node(record) as connection:
        await perform_action(connection, "c", Put(b"x/1", b"v", condition), TIMEOUT_MS)
    assert requests[0].headers[header[0]] == header[1]
    assert requests[0].rel_url.raw_path == "/v1/kv/x%2F1"


async def test_stale_read_sends_consistency_parameter_and_default_read_does_not() -> None:
    levels: list[str] = []

    async def record(request: web.BaseRequest) -> web.Response:
        levels.append(request.rel_url.query.get("consistency", ""))
        return web.json_response({"revision": 1}, status=404)

    async with serve_fake_node(record) as connection:
        for stale in (True, False):
            await perform_action(connection, "c", Get(b"a", stale=stale), TIMEOUT_MS)
    assert levels == ["stale", ""]


async def test_extra_read_parameters_are_sent_and_connection_opens_are_counted() -> None:
    queries: list[str] = []

    async def record(request: web.BaseRequest) -> web.Response:
        queries.append(request.rel_url.query_string)
        return web.json_response({"revision": 7}, status=404)

    async with serve_fake_node(record) as connection:
        for _ in range(2):
            await perform_action(
                connection, "c", Get(b"a", stale=True), TIMEOUT_MS, {"max_staleness": "200ms"}
            )
        assert connection.connect_count == 1
        connection.close()
        await perform_action(connection, "c", Get(b"a"), TIMEOUT_MS, {"consistency": "lease"})
        assert connection.connect_count == 2
    assert queries[1] == f"consistency=stale&max_staleness=200ms&timeout={TIMEOUT_MS}ms"
    assert queries[2] == f"consistency=lease&timeout={TIMEOUT_MS}ms"


class LockClient(WorkloadClient):
    errors = (409,)


@pytest.mark.parametrize(
    ("handler", "outcome", "status"),
    [
        (respond_with(201, {"lease": 7, "revision": 3}), RecordedOutcome.OK, 201),
        (respond_with(409, {"code": "lock_held"}), RecordedOutcome.OK, 409),
        (respond_with(503, {"outcome": "not_applied"}), RecordedOutcome.FAIL, 503),
        (respond_with(504, {"outcome": "unknown"}), RecordedOutcome.UNKNOWN, 504),
    ],
)
async def test_workload_client_records_request_with_outcome_and_status(
    handler: Handler, outcome: RecordedOutcome, status: int
) -> None:
    requests: list[LoggedRequest] = []
    async with serve_fake_node(handler) as connection:
        client = LockClient("w.1", [f"{connection.host}:{connection.port}"], Random(1), requests.append)
        request = await client.send("grant", "POST", "/v1/leases", {"ttl": "1s"}, params={"n": 1})
        client.close()
    assert requests == [request]
    assert (request.outcome, request.status, request.ok) == (outcome, status, status == 201)
    assert request.params == {"n": 1}
    assert math.isfinite(request.end) == (outcome is not RecordedOutcome.UNKNOWN)
    assert json.loads(to_json(request))["client"] == "w.1"


@pytest.mark.parametrize("status", [404, 500])
async def test_workload_client_raises_on_unexpected_status(status: int) -> None:
    async with serve_fake_node(respond_with(status, {})) as connection:
        client = LockClient("w.1", [f"{connection.host}:{connection.port}"], Random(1), lambda request: None)
        with pytest.raises(UnexpectedResponse, match=str(status)):
            await client.send("grant", "POST", "/v1/leases", {})
        client.close()


async def test_workload_client_reports_failure_when_server_is_unreachable() -> None:
    requests: list[LoggedRequest] = []
    client = WorkloadClient("w.1", [f"127.0.0.1:{PORT}"], Random(1), requests.append)
    request = await client.send("grant", "POST", "/v1/leases", {})
    assert (request.outcome, request.ok, request.revision) == (RecordedOutcome.FAIL, False, None)


def test_recorded_requests_survive_json_file_round_trip(tmp_path: Path) -> None:
    unknown = LoggedRequest("w.1", "txn", 1.5, math.inf, RecordedOutcome.UNKNOWN, params={"id": "w.1-1"})
    done = LoggedRequest("w.1", "txn", 1.5, 2.5, RecordedOutcome.OK, 200, {"id": "w.1-1"}, {"revision": 4})
    (tmp_path / "requests").write_text(to_json(unknown) + to_json(done))
    assert read_requests(tmp_path / "requests") == [unknown, done]


def test_flatten_exceptions_yields_leaves_of_nested_exception_groups() -> None:
    one = UnexpectedResponse("a 400")
    other = UnexpectedResponse("a 500")
    assert list(flatten_exceptions(ExceptionGroup("", [ExceptionGroup("", [one]), other]))) == [one, other]
