"""Tests for ``raftkv bench``."""

import asyncio
import json
import random
import time
from itertools import count
from unittest.mock import AsyncMock

import pytest

from raftkv.cli.lab.bench import LoadGenerator
from tests.support.api.node import RestNode
from tests.support.cli.faults import DEAD_URL
from tests.support.cli.run_commands import run_at
from tests.support.scale import sample_cases
from tests.support.virtual_time import MemoryLoop


@pytest.fixture(autouse=True)
def _in_virtual_time(command_loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(asyncio, "run", command_loop.run)
    monkeypatch.setattr(time, "perf_counter", command_loop.time)


@pytest.mark.parametrize("keys", sample_cases(["10", "1400"], 2))
def test_bench_reports_put_and_get_statistics_and_leaves_no_keys(node: RestNode, keys: str) -> None:
    """1400 keys are more than the run has time to write, and more than one request can delete."""
    result = run_at(node.url, "bench", "--time", "5ms", "--clients", "4", "--keys", keys, "--output", "json")
    assert (result.exit_code, result.stderr) == (0, "")
    report = json.loads(result.stdout)
    assert (report["errors"], report["seconds"] >= 0.005) == ({}, True)
    for stats in (report["put"], report["get"]):
        assert stats["requests"] >= 1
        assert stats["per_second"] > 0
        assert 0 < stats["p50_ms"] <= stats["p99_ms"] <= stats["max_ms"]
    assert len(node.store) == 0


def test_bench_without_reads_prints_only_put_statistics(node: RestNode) -> None:
    result = run_at(node.url, "bench", "--time", "1ms", "--reads", "0", "--keys", "2")
    (line,) = result.stdout.splitlines()
    assert (result.exit_code, line[:5], "/s  p50 " in line) == (0, "put  ", True)
    assert node.store.revision > 3


def test_bench_exits_with_4_if_cluster_is_unreachable() -> None:
    result = run_at(DEAD_URL, "bench", "--timeout", "200ms")
    assert (result.exit_code, result.stdout, result.stderr[:7]) == (4, "", "Error: ")


def test_bench_reads_keys_that_it_updates(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "perf_counter", count().__next__)
    monkeypatch.setattr("raftkv.cli.lab.bench.random", random.Random(0))
    client = AsyncMock()
    generator = LoadGenerator("k/", read_percent=50, key_count=100, value=b"x", consistency="linearizable")
    asyncio.run(generator.send_requests_until(client, deadline_s=800))
    read_keys = {call.args[0] for call in client.get.call_args_list}
    written_keys = {call.args[0] for call in client.put.call_args_list}
    assert read_keys & written_keys
