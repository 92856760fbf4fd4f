"""Tests that an error about a size or count names the option that helps, or says that the limit is fixed."""

import json
import re
from contextlib import closing
from dataclasses import replace
from typing import Any

import pytest

from raftkv.api.http.limits import ApiLimits
from raftkv.config import MAX_BODY_BYTES, MAX_WORK_BUDGET
from raftkv.database.rejections import rejection_to_error
from raftkv.state_machine.commands.cost import MAX_READ_BYTES, format_over_budget_message
from raftkv.state_machine.commands.results import RejectedResult, RejectionCode
from tests.support.api.client import Connection, Reply
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop
from tools.harness.api_limits import LIMITS

PUT = {"put": {"key": "k", "value": "v" * 50}}


def send(loop: MemoryLoop, limits: ApiLimits, route: str, body: Any) -> Reply:
    method, path = route.split()
    with closing(RestNode(loop, limits)) as node, Connection(node) as connection:
        return connection.request(method, path, body=json.dumps(body).encode())


def find_hints(message: str) -> list[str]:
    return re.findall(r"--[a-z-]+|fixed limit", message)


@pytest.mark.parametrize(
    ("route", "body"),
    [
        (f"PUT /v1/kv/{'k' * 65}", "v"),
        ("PUT /v1/kv/k", "v" * 4096),
        ("POST /v1/txn", {"then": [PUT] * 500}),
        ("POST /v1/batch", {"ops": [PUT] * 600}),
        ("POST /v1/queues/q/jobs", {"value": "v" * 5000}),
        ("POST /v1/queues/q/jobs", {"jobs": [{"value": "v" * 4000}] * 5}),
    ],
    ids=["key", "value", "txn", "batch", "job", "jobs"],
)
def test_raising_named_option_admits_request(loop: MemoryLoop, route: str, body: Any) -> None:
    (option,) = find_hints(send(loop, LIMITS, route, body).json["detail"])
    field = option.removeprefix("--").replace("-", "_")
    raised_limits = replace(LIMITS, **{field: getattr(LIMITS, field) * 10})
    assert send(loop, raised_limits, route, body).status in (200, 201)


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("route", "body"),
    [
        ("POST /v1/txn", {"then": [PUT] * 501}),
        ("POST /v1/batch", {"ops": [PUT] * 10_001}),
        ("POST /v1/txn", {"then": [{"get": {"prefix": "k", "limit": 667}}] * 3}),
        ("POST /v1/queues/q/jobs", {"jobs": [{"value": "v"}] * 51}),
        ("POST /v1/queues/q/jobs", {"value": "v" * MAX_READ_BYTES}),
        ("POST /v1/services/s", {"id": "i" * 5000}),
    ],
)
def test_fixed_limit_names_no_option(loop: MemoryLoop, route: str, body: Any) -> None:
    limits = replace(LIMITS, max_request_bytes=MAX_BODY_BYTES, work_budget=MAX_WORK_BUDGET)
    assert find_hints(send(loop, limits, route, body).json["detail"]) == ["fixed limit"]


@pytest.mark.parametrize(
    ("reason", "detail", "hints"),
    [
        (RejectionCode.ANSWER_TOO_LARGE, "too much", ["fixed limit"]),
        (RejectionCode.TOO_MANY_LEASES, "too many", ["fixed limit"]),
        (RejectionCode.WORK_BUDGET_EXCEEDED, "Use another lease", ["--work-budget"]),
        (RejectionCode.WORK_BUDGET_EXCEEDED, format_over_budget_message(8000), ["--work-budget"]),
        (RejectionCode.NO_SUCH_LEASE, "no lease", []),
    ],
)
def test_hint_is_added_to_error_but_not_to_stored_result(
    reason: RejectionCode, detail: str, hints: list[str]
) -> None:
    error = rejection_to_error(RejectedResult(reason, detail, 1))
    assert find_hints(error.detail) == hints
    assert error.result == RejectedResult(reason, detail, 1)


def test_error_says_when_option_cannot_be_raised_far_enough(client: Connection) -> None:
    assert (
        "--max-key-bytes can't exceed 8.0 KiB" in client.request("GET", "/v1/kv/" + "k" * 9000).json["detail"]
    )
    client.send(b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 20000000\r\n\r\n")
    assert "--max-value-bytes can't exceed 16" in client.read_response().json["detail"]
