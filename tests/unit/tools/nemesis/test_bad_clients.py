"""Tests for the client that sends expensive commands, and for relay bandwidth limits."""

import math
from pathlib import Path
from typing import Any

import pytest

from raftkv.playground.relays import TcpRelay
from tests.support.tools.fake_node import respond_with, serve_fake_node
from tools.harness.cluster import HarnessNode
from tools.nemesis.bad_clients import send_over_budget_commands
from tools.nemesis.hosts import Host

TOO_COSTLY = {"code": "too_costly", "outcome": "not_applied"}


async def send(status: int, body: dict[str, Any], directory: Path) -> None:
    async with serve_fake_node(respond_with(status, body)) as connection:
        await send_over_budget_commands(
            HarnessNode("n1", connection.port, 0, directory, host=connection.host), 0
        )


async def test_expensive_command_client_accepts_not_applied_rejections(tmp_path: Path) -> None:
    await send(413, TOO_COSTLY, tmp_path)
    await send(503, {"outcome": "not_applied"}, tmp_path)


@pytest.mark.parametrize(
    ("status", "body"),
    [(200, {"revision": 7}), (413, TOO_COSTLY | {"outcome": "unknown"}), (413, {"code": "too_large"})],
)
async def test_expensive_command_client_fails_on_success_or_wrong_rejection(
    status: int, body: dict[str, Any], tmp_path: Path
) -> None:
    with pytest.raises(AssertionError):
        await send(status, body, tmp_path)


def test_relay_bandwidth_is_shared_per_direction(tmp_path: Path) -> None:
    source = Host("h1", 8001, 9001, tmp_path)
    target = Host("h2", 8002, 9002, tmp_path)
    relay = TcpRelay(source, target)
    assert relay.reserve_bandwidth(1 << 20, target, now_s=5.0) == 0.0
    relay.bytes_per_s = 1000.0
    assert relay.reserve_bandwidth(500, target, now_s=5.0) == 0.5
    assert relay.reserve_bandwidth(500, target, now_s=5.25) == 0.75
    assert relay.reserve_bandwidth(500, source, now_s=5.25) == 0.5
    assert relay.reserve_bandwidth(500, target, now_s=9.0) == 0.5
    relay.bytes_per_s = math.inf
    assert relay.reserve_bandwidth(500, target, now_s=10.0) == 0.0
