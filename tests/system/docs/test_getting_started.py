"""Tests that run the examples in the overview and the getting-started guide as written, on free ports."""

import asyncio
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tools.harness.cluster import ProcessCluster, launch_cluster
from tools.harness.pages import find_code_blocks, read_doc_page
from tools.harness.waiting import DEADLINE_S

# The examples rely on default timeouts, which a busy machine could exceed.
LONG_TIMEOUTS = [f"--{name}-timeout={DEADLINE_S}s" for name in ("request", "max-request")]
pytestmark = [
    pytest.mark.skipif(shutil.which("curl") is None, reason="curl isn't installed"),
]


async def run_command(*command: str) -> str:
    result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
    assert result.returncode == 0, (command, result.stderr)
    return result.stdout


async def run_examples(page: str, cluster: ProcessCluster) -> list[str]:
    """Run the page's curl commands and then its first Python program, and return their outputs.

    Processes stand in for the containers.
    """
    await cluster.leader()
    urls = [f"http://127.0.0.1:{node.port}" for node in cluster.nodes]
    outputs = []
    for line in "".join(find_code_blocks(read_doc_page(page), "sh")).splitlines():
        if line.startswith("curl "):
            command = re.sub(r"http://127.0.0.1:800([123])", lambda match: urls[int(match[1]) - 1], line)
            outputs.append(await run_command("sh", "-c", command))
        elif line == "docker compose kill n1":
            cluster.nodes[0].kill()
            await cluster.nodes[0].wait_for_exit()
    # The overview's second program runs until Ctrl-C. test_readme_commands.py covers it.
    program, *_ = find_code_blocks(read_doc_page(page), "python")
    program = program.replace("Client()", f"Client({','.join(urls)!r}, timeout={DEADLINE_S})")
    program = re.sub(r"ttl=\d+", f"ttl={DEADLINE_S}", program)
    return [*outputs, await run_command(sys.executable, "-c", program)]


async def test_getting_started_examples_produce_expected_output(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, options=LONG_TIMEOUTS) as cluster:
        outputs = await run_examples("docs/guide/getting-started.md", cluster)
    put, get, page, conflict, members, second_put, second_get, printed = outputs
    assert json.loads(put) == {"key": "hello", "revision": 1, "version": 1, "created": True}
    assert get == "world"
    assert [item["value"] for item in json.loads(page)["items"]] == ["world"]
    assert conflict.startswith("HTTP/1.1 412")
    assert '"mod_revision":1' in conflict
    assert [member["node"] for member in json.loads(members)["members"]] == ["n1", "n2", "n3"]
    assert json.loads(second_put)["version"] == 2
    assert second_get == "still here"
    assert re.fullmatch(r"world \d+\n", printed)


async def test_overview_example_acquires_its_lock(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, options=LONG_TIMEOUTS) as cluster:
        assert await run_examples("docs/index.md", cluster) == ["Only one process at a time gets here.\n"]
