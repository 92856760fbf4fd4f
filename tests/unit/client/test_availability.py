"""Tests for the client's connection state, state listeners and logging during cluster failures."""

import asyncio
import logging

import pytest

from raftkv import AsyncClient, ConnectionState, LeaseLost, RaftkvError
from raftkv.client.http.availability import AvailabilityTracker
from tests.support.client.streams import format_change_event, format_progress_event, read_watch_events
from tests.support.client.stub import CONNECTION_LOST, StubNode, StubResponse, StubStream, make_problem
from tools.harness.waiting import until

CONNECTED = ConnectionState.CONNECTED
DISCONNECTED = ConnectionState.DISCONNECTED
PUT = StubResponse({"revision": 1, "version": 1, "created": True})
DOWN = make_problem(503, "no_quorum")


@pytest.fixture(autouse=True)
def _debug_logging(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "raftkv")


def logged_messages(caplog: pytest.LogCaptureFixture, min_level: int = logging.INFO) -> list[str]:
    records = [
        record for record in caplog.records if record.name == "raftkv.client" and record.levelno >= min_level
    ]
    return [f"{record.levelname} {record.getMessage()}" for record in records]


async def test_outage_and_recovery_are_reported_once_without_logging_secrets(
    caplog: pytest.LogCaptureFixture,
) -> None:
    states: list[ConnectionState] = []
    async with StubNode([PUT, DOWN]) as node, AsyncClient(node.url, token="t0ps3cret", timeout=60) as client:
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
    assert logged_messages(caplog) == [
        "WARNING The cluster is unavailable: it is no_quorum",
        "INFO The cluster is available again",
    ]
    assert "t0ps3cret" not in caplog.text
    assert "pr1vate" not in caplog.text


async def test_failover_is_logged_only_at_debug_level(caplog: pytest.LogCaptureFixture) -> None:
    async with (
        StubNode([CONNECTION_LOST]) as one,
        StubNode(
            [
                PUT,
                StubStream(format_progress_event(1)),
                StubStream(format_change_event("2", 2, "k"), ends=False),
            ]
        ) as two,
        AsyncClient([one.url, two.url]) as client,
    ):
        await client.put("k", "v")
        await read_watch_events(client, 1, key="k")
    assert not logged_messages(caplog)
    assert f"A PUT request to {one.url} failed" in caplog.text
    assert f"A stream disconnected from {two.url}" in caplog.text


@pytest.mark.parametrize(
    "answer", [make_problem(412, "condition_failed"), make_problem(429, "too_many_requests")]
)
async def test_rejected_request_sets_state_to_connected(answer: StubResponse) -> None:
    async with StubNode([answer]) as node, AsyncClient(node.url) as client:
        with pytest.raises(RaftkvError):
            await client.put("k", "v", timeout=1)
        assert client.state == CONNECTED


async def test_bad_gateway_response_sets_state_to_disconnected() -> None:
    async with StubNode([StubResponse({}, 502)]) as node, AsyncClient(node.url) as client:
        with pytest.raises(RaftkvError):
            await client.get("k", timeout=0.1)
        assert client.state == DISCONNECTED


def test_failed_call_is_not_outage_if_concurrent_call_got_response() -> None:
    availability = AvailabilityTracker()
    before = availability.response_count
    availability.record_response()
    availability.record_unavailable("one group is down", before)
    assert availability.state == CONNECTED


@pytest.mark.parametrize("key", ["report", b"report"])
async def test_lost_lease_is_logged_with_id_and_key(
    key: str | bytes, caplog: pytest.LogCaptureFixture
) -> None:
    script = [StubResponse({"lease": 7, "ttl_ms": 100}), make_problem(404, "no_such_lease")]
    async with StubNode(script) as node, AsyncClient(node.url) as client:
        with pytest.raises(LeaseLost):
            async with client.kept_lease(0.1, key=key) as lease:
                await lease.wait_lost()
    assert "Lease 7 for 'report' is lost, along with its keys and locks: the lease" in caplog.text
