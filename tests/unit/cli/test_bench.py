"""``raftkv bench``."""

from __future__ import annotations

import asyncio
import json
import time

import pytest

from tests.support.api.node import RestNode
from tests.support.cli.faults import DEAD_URL
from tests.support.cli.run_commands import run_at
from tests.support.scale import spread
from tests.support.virtual_time import MemoryLoop


@pytest.fixture(autouse=True)
def _in_virtual_time(command_loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(asyncio, "run", command_loop.run)
    monkeypatch.setattr(time, "perf_counter", command_loop.time)


@pytest.mark.parametrize("keys", spread(["10", "1400"], 2))
def test_it_puts_gets_and_leaves_nothing(node: RestNode, keys: str) -> None:
    """Also with more keys than it could write in its time, and than one request can delete."""
    result = run_at(node.url, "bench", "--time", "5ms", "--clients", "4", "--keys", keys, "--output", "json")
    assert (result.exit_code, result.stderr) == (0, "")
    told = json.loads(result.stdout)
    assert (told["errors"], told["seconds"] >= 0.005) == ({}, True)
    for found in (told["put"], told["get"]):
        assert found["requests"] >= 1
        assert found["per_second"] > 0
        assert 0 < found["p50_ms"] <= found["p99_ms"] <= found["max_ms"]
    assert len(node.store) == 0


def test_only_what_was_asked_for_is_shown(node: RestNode) -> None:
    result = run_at(node.url, "bench", "--time", "1ms", "--reads", "0", "--keys", "2")
    (line,) = result.stdout.splitlines()
    assert (result.exit_code, line[:5], "/s  p50 " in line) == (0, "put  ", True)
    assert node.store.revision > 3


def test_no_node_is_one_line() -> None:
    result = run_at(DEAD_URL, "bench", "--timeout", "200ms")
    assert (result.exit_code, result.stdout, result.stderr[:7]) == (4, "", "Error: ")
