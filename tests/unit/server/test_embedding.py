"""Tests for embedded nodes, with and without a custom state machine."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import pytest
from prometheus_client.parser import text_string_to_metric_families

from raftkv import Node, RaftkvError
from raftkv.errors import BadRequest, FatalNodeError
from raftkv.server.bootstrap.force_new_cluster import load_surviving_node_state
from raftkv.storage.disk import OsFileSystem
from tests.support.virtual_time import deadline_after
from tools.harness.embedded import make_configs
from tools.harness.waiting import DEADLINE_S
from tools.harness.word_list import WordListMachine


@pytest.mark.slow
async def test_custom_state_machine_is_replicated_and_recovered_after_restart(tmp_path: Path) -> None:
    members = make_configs(tmp_path, 3)
    words = [WordListMachine(), WordListMachine(), WordListMachine()]
    async with AsyncExitStack() as stack:
        nodes = [
            await stack.enter_async_context(Node(config, machine))
            for config, machine in zip(members, words, strict=True)
        ]
        assert await nodes[0].propose(b"one", idempotency_key="key") == 1
        assert await nodes[1].propose(b"one", idempotency_key="key") == 1  # deduplicated
        with pytest.raises(BadRequest, match="'one' is there already"):
            await nodes[2].propose(b"one")
        for node, machine in zip(nodes, words, strict=True):
            await node.barrier()
            assert machine.words == ["one"]
            assert node.leader == nodes[0].leader
        async with nodes[2].client() as client:  # the key-value store is available too
            put = await client.put("k", "v")
            item = await client.get("k")
            assert item is not None
            assert (item.value, item.mod_revision) == (b"v", put.revision)
        for node in nodes:
            await node._started_runtime.service.take_snapshot(deadline_after(DEADLINE_S * 1000))
        assert await nodes[0].propose(b"two") == 2
    recovered = [WordListMachine(), WordListMachine(), WordListMachine()]
    async with AsyncExitStack() as stack:
        nodes = [
            await stack.enter_async_context(Node(config, each))
            for config, each in zip(members, recovered, strict=True)
        ]
        assert await nodes[1].propose(b"three") == 3
        await nodes[1].barrier()
        assert recovered[1].words == ["one", "two", "three"]


@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_disaster_recovery_rejects_data_directory_with_custom_state(
    tmp_path: Path, has_snapshot: bool
) -> None:
    (config,) = make_configs(tmp_path, 1)
    async with Node(config, WordListMachine()) as node:
        await node.propose(b"one", idempotency_key="key")
        if has_snapshot:
            await node._started_runtime.service.take_snapshot(deadline_after(DEADLINE_S * 1000))
    with pytest.raises(FatalNodeError, match=r"only support keys\. Nothing was changed"):
        load_surviving_node_state(OsFileSystem(), config.data_dir)


async def test_start_fails_if_data_dir_is_in_use_or_node_already_started(tmp_path: Path) -> None:
    (config,) = make_configs(tmp_path, 1)
    async with Node(config):
        with pytest.raises(FatalNodeError, match="in use by process"):
            await Node(config).start()
    async with Node(config) as node:
        assert node.status()["node"] == node.id == "n1"
        with pytest.raises(RuntimeError, match="only be started once"):
            await node.start()
        with pytest.raises(TypeError, match="no custom state machine"):
            await node.propose(b"x")


async def test_node_can_start_after_earlier_starts_were_canceled(tmp_path: Path) -> None:
    (config,) = make_configs(tmp_path, 1)
    for turns in (1, 2, 3, 5):
        starting = asyncio.create_task(Node(config).start())
        for _ in range(turns):
            await asyncio.sleep(0)
        starting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await starting
    async with Node(config, WordListMachine()) as node:
        with pytest.raises(TypeError, match="a command must be bytes"):
            await node.propose("text")  # type: ignore[arg-type]


async def test_unstarted_node_allows_stop_but_barrier_raises(tmp_path: Path) -> None:
    (config,) = make_configs(tmp_path, 1)
    node = Node(config)
    await node.stop()
    with pytest.raises(RuntimeError, match="isn't started"):
        await node.barrier()


async def test_exception_in_custom_apply_stops_node_with_fatal_error(tmp_path: Path) -> None:
    class Broken(WordListMachine):
        def apply(self, time_ms: int, command: bytes) -> int:
            raise ZeroDivisionError("a bug in it")

    (config,) = make_configs(tmp_path, 1)
    node = Node(config, Broken())
    await node.start()
    await node.barrier(timeout=DEADLINE_S)
    with pytest.raises(RaftkvError):
        await node.propose(b"one")
    with pytest.raises(FatalNodeError, match="a bug in it"):
        await node.wait()


async def test_metrics_count_batches_elections_driver_iterations_and_fsyncs(tmp_path: Path) -> None:
    (config,) = make_configs(tmp_path, 1)
    async with Node(config, WordListMachine()) as node, aiohttp.ClientSession() as session:
        for number in range(3):
            await node.propose(b"%d" % number)
        async with session.get(f"{node.url}/metrics") as reply:
            text = await reply.text()
    metrics = {
        sample.name: sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
        if not sample.labels
    }
    assert metrics["raftkv_batch_commands_sum"] >= 3
    assert metrics["raftkv_commit_seconds_count"] == metrics["raftkv_batch_commands_count"] >= 3
    assert metrics["raftkv_elections_total"] == metrics["raftkv_leader_changes_total"] == 1
    for name in ("turn", "apply", "fsync"):
        assert metrics[f"raftkv_{name}_seconds_count"] >= 3
        assert metrics[f"raftkv_{name}_seconds_sum"] > 0
