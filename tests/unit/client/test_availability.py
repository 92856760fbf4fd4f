"""Tests for the client's connection state, state listeners and logging during cluster failures."""

from __future__ import annotations

import asyncio
import logging

import pytest

from raftkv import AsyncClient, ConnectionState, LeaseLost, RaftkvError
from raftkv.client.http.availability import AvailabilityTracker
from tests.support.client.streams import progress, read, sent
from tests.support.client.stub import LOST, Answer, Stream, Stub, problem
from tests.support.waiting import until

CONNECTED = ConnectionState.CONNECTED
DISCONNECTED = ConnectionState.DISCONNECTED
PUT = Answer({"revision": 1, "version": 1, "created": True})
DOWN = problem(503, "no_quorum")


@pytest.fixture(autouse=True)
def _everything(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "raftkv")


def logged(caplog: pytest.LogCaptureFixture, min_level: int = logging.INFO) -> list[str]:
    records = [
        record for record in caplog.records if record.name == "raftkv.client" and record.levelno >= min_level
    ]
    return [f"{record.levelname} {record.getMessage()}" for record in records]


async def test_outage_and_recovery_are_reported_once_without_logging_secrets(
    caplog: pytest.LogCaptureFixture,
) -> None:
    states: list[ConnectionState] = []
    async with Stub([PUT, DOWN]) as node, AsyncClient(node.url, token="t0ps3cret", timeout=60) as client:
        client.on_state_change(states.append)
        assert client.state == ConnectionState.UNKNOWN
        await client.put("k", "v")
        call = asyncio.create_task(client.put("k", "pr1vate"))
        await until(lambda: client.state == DISCONNECTED)
        attempts = len(node.requests)
        await until(lambda: len(node.requests) > attempts)
        node.script = [PUT]
        await call
    assert states == [CONNECTED, DISCONNECTED, CONNECTED]
    assert logged(caplog) == [
        "WARNING The cluster is unavailable: it is no_quorum",
        "INFO The cluster is available again",
    ]
    assert "t0ps3cret" not in caplog.text
    assert "pr1vate" not in caplog.text


async def test_failover_is_logged_only_at_debug_level(caplog: pytest.LogCaptureFixture) -> None:
    async with (
        Stub([LOST]) as one,
        Stub([PUT, Stream(progress(1)), Stream(sent("2", 2, "k"), ends=False)]) as two,
        AsyncClient([one.url, two.url]) as client,
    ):
        await client.put("k", "v")
        await read(client, 1, key="k")
    assert not logged(caplog)
    assert f"A PUT request to {one.url} failed" in caplog.text
    assert f"A stream disconnected from {two.url}" in caplog.text


@pytest.mark.parametrize("answer", [problem(412, "condition_failed"), problem(429, "too_many_requests")])
async def test_rejected_request_sets_state_to_connected(answer: Answer) -> None:
    async with Stub([answer]) as node, AsyncClient(node.url) as client:
        with pytest.raises(RaftkvError):
            await client.put("k", "v", timeout=1)
        assert client.state == CONNECTED


async def test_bad_gateway_response_sets_state_to_disconnected() -> None:
    async with Stub([Answer({}, 502)]) as node, AsyncClient(node.url) as client:
        with pytest.raises(RaftkvError):
            await client.get("k", timeout=0.1)
        assert client.state == DISCONNECTED


def test_failed_call_is_not_outage_if_concurrent_call_got_response() -> None:
    availability = AvailabilityTracker()
    before = availability.response_count
    availability.record_response()
    availability.record_unavailable("one group is down", before)
    assert availability.state == CONNECTED


async def test_lost_lease_is_logged_with_id_and_key(caplog: pytest.LogCaptureFixture) -> None:
    script = [Answer({"lease": 7, "ttl_ms": 100}), problem(404, "no_such_lease")]
    async with Stub(script) as node, AsyncClient(node.url) as client:
        with pytest.raises(LeaseLost):
            async with client.kept_lease(0.1, key="report") as lease:
                await lease.wait_lost()
    assert "Lease 7 for 'report' is lost, along with its keys and locks: the lease" in caplog.text
