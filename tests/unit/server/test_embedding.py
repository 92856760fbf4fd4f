"""Nodes within a program: the example of docs/guide/embedding.md, and other cases."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from prometheus_client.parser import text_string_to_metric_families

from raftkv import Node, RaftkvError
from raftkv.errors import BadRequest, StartError
from raftkv.launcher import free_ports
from raftkv.server.bootstrap.force_new_cluster import read_survivor
from raftkv.storage.disk import OsFiles
from tests.support.kv.words import Words
from tests.support.server.embedded import configs, propose
from tests.support.virtual_time import after
from tests.support.waiting import DEADLINE_S

DOCUMENT = Path(__file__).parents[3] / "docs" / "guide" / "embedding.md"


async def test_a_machine_of_the_programs_own_is_replicated_and_recovered(tmp_path: Path) -> None:
    members = configs(tmp_path, 3)
    words = [Words(), Words(), Words()]
    async with AsyncExitStack() as stack:
        nodes = [
            await stack.enter_async_context(Node(config, each))
            for config, each in zip(members, words, strict=True)
        ]
        assert await propose(nodes[0], b"one", "key") == 1
        assert await propose(nodes[1], b"one", "key") == 1  # it is the same
        with pytest.raises(BadRequest, match="'one' is there already"):
            await propose(nodes[2], b"one")
        for node, each in zip(nodes, words, strict=True):
            await node.barrier()
            assert each.words == ["one"]
            assert node.leader == nodes[0].leader
        async with nodes[2].client() as client:  # the keys are there, too
            put = await client.put("k", "v")
            item = await client.get("k")
            assert item is not None
            assert (item.value, item.mod_revision) == (b"v", put.revision)
        for node in nodes:
            await node._started.service.take_snapshot(after(DEADLINE_S * 1000))
        assert await propose(nodes[0], b"two") == 2
    again = [Words(), Words(), Words()]
    async with AsyncExitStack() as stack:
        nodes = [
            await stack.enter_async_context(Node(config, each))
            for config, each in zip(members, again, strict=True)
        ]
        assert await propose(nodes[1], b"three") == 3
        await nodes[1].barrier()
        assert again[1].words == ["one", "two", "three"]


@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_a_recovery_refuses_to_leave_out_the_programs_state(tmp_path: Path, has_snapshot: bool) -> None:
    (config,) = configs(tmp_path, 1)
    async with Node(config, Words()) as node:
        await propose(node, b"one", "key")
        if has_snapshot:
            await node._started.service.take_snapshot(after(DEADLINE_S * 1000))
    with pytest.raises(StartError, match=r"only support keys\. Nothing was changed"):
        read_survivor(OsFiles(), config.data_dir)


async def test_a_node_that_can_not_start_says_why_and_lets_its_directory_go(tmp_path: Path) -> None:
    (config,) = configs(tmp_path, 1)
    async with Node(config):
        with pytest.raises(StartError, match="in use by process"):
            await Node(config).start()
    async with Node(config) as node:
        assert node.status()["node"] == node.id == "n1"
        with pytest.raises(RuntimeError, match="only be started once"):
            await node.start()
        with pytest.raises(TypeError, match="no state machine of its own"):
            await node.propose(b"x")


async def test_a_start_that_is_given_up_leaves_nothing_running(tmp_path: Path) -> None:
    (config,) = configs(tmp_path, 1)
    for turns in (1, 2, 3, 5):
        starting = asyncio.create_task(Node(config).start())
        for _ in range(turns):
            await asyncio.sleep(0)
        starting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await starting
    async with Node(config, Words()) as node:
        with pytest.raises(TypeError, match="a command must be bytes"):
            await node.propose("text")  # type: ignore[arg-type]


async def test_a_node_that_was_never_started_says_so(tmp_path: Path) -> None:
    (config,) = configs(tmp_path, 1)
    node = Node(config)
    await node.stop()
    with pytest.raises(RuntimeError, match="isn't started"):
        await node.barrier()


async def test_a_machine_with_a_bug_stops_the_node_and_says_so(tmp_path: Path) -> None:
    class Broken(Words):
        def apply(self, time_ms: int, command: bytes) -> int:
            raise ZeroDivisionError("a bug in it")

    (config,) = configs(tmp_path, 1)
    node = Node(config, Broken())
    await node.start()
    await node.barrier(timeout=DEADLINE_S)
    with pytest.raises(RaftkvError):
        await node.propose(b"one")
    with pytest.raises(StartError, match="a bug in it"):
        await node.wait()


async def test_the_documents_examples_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    ports = free_ports(2)
    text = DOCUMENT.read_text().replace(":8001", f":{ports[0]}").replace(":9001", f":{ports[1]}")
    program, replay = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    printed = text.split("prints\n\n```\n")[1].split("```")[0]
    namespace: dict[str, Any] = {"__name__": "example"}
    exec(compile(program, "docs/guide/embedding.md", "exec"), namespace)
    async with asyncio.timeout(DEADLINE_S):
        await namespace["main"](tmp_path)
    assert capsys.readouterr().out == printed
    exec(compile(replay, "docs/guide/embedding.md", "exec"), namespace)
    namespace["test_old_commands_keep_their_meaning"]()


# In a process of its own: pytest has set up logging in this one.
QUIET = """
import asyncio, logging, sys
from raftkv import Node, node_config

async def main(directory, listen, peer):
    config = node_config("n1", directory, listen=listen, peer_listen=peer, cluster=f"n1={peer}")
    async with Node(config):
        pass
    logging.basicConfig(level=logging.INFO, stream=sys.stdout, format="%(levelname)s %(name)s: %(message)s")
    async with Node(config):
        pass

asyncio.run(main(*sys.argv[1:]))
"""


def test_a_node_logs_to_the_programs_logging_and_prints_nothing_by_itself(tmp_path: Path) -> None:
    listen, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
    done = subprocess.run(
        [sys.executable, "-c", QUIET, str(tmp_path), listen, peer],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    assert done.stderr == ""
    lines = done.stdout.splitlines()
    fields = f"url=http://{listen} peer_listen={peer} dashboard=http://{listen}/ui"
    assert f"INFO raftkv.server.runtime: Node started {fields}" in lines
    # A busy disk may be worth a warning.
    assert all(line.startswith(("INFO raftkv.", "WARNING raftkv.")) for line in lines)
    assert sum("Node started" in line for line in lines) == 1, "the first node was quiet"


async def test_a_node_counts_its_work(tmp_path: Path) -> None:
    (config,) = configs(tmp_path, 1)
    async with Node(config, Words()) as node, aiohttp.ClientSession() as session:
        for number in range(3):
            await propose(node, b"%d" % number)
        async with session.get(f"{node.url}/metrics") as reply:
            text = await reply.text()
    found = {
        sample.name: sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
        if not sample.labels
    }
    assert found["raftkv_batch_commands_sum"] >= 3
    assert found["raftkv_commit_seconds_count"] == found["raftkv_batch_commands_count"] >= 3
    assert found["raftkv_elections_total"] == found["raftkv_leader_changes_total"] == 1
    for name in ("turn", "apply", "fsync"):
        assert found[f"raftkv_{name}_seconds_count"] >= 3
        assert found[f"raftkv_{name}_seconds_sum"] > 0
