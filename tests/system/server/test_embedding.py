"""Tests for nodes embedded in a program, with real threads and sockets: the guide's examples and logging."""

import asyncio
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from raftkv.launcher import reserve_ports
from tools.harness.waiting import DEADLINE_S

# Runs in a subprocess, because pytest has already configured logging in this process.
LOGGING_PROGRAM = """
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


def test_embedded_node_is_silent_until_application_configures_logging(tmp_path: Path) -> None:
    listen, peer = (f"127.0.0.1:{port}" for port in reserve_ports(2))
    result = subprocess.run(
        [sys.executable, "-c", LOGGING_PROGRAM, str(tmp_path), listen, peer],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=True,
    )
    assert result.stderr == ""
    lines = result.stdout.splitlines()
    fields = f"url=http://{listen} peer_listen={peer} dashboard=http://{listen}/ui"
    assert f"INFO raftkv.server.runtime: Node started {fields}" in lines
    # A busy disk may cause a warning.
    assert all(line.startswith(("INFO raftkv.", "WARNING raftkv.")) for line in lines)
    assert sum("Node started" in line for line in lines) == 1, "the first node was quiet"


DOCUMENT = Path(__file__).parents[3] / "docs" / "guide" / "embedding.md"


def example(text: str, marker: str) -> str:
    """Return the first Python block that contains ``marker``."""
    blocks: list[str] = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    return next(block for block in blocks if marker in block)


def test_three_member_example_prints_documented_output(tmp_path: Path) -> None:
    text = DOCUMENT.read_text()
    addresses = set(re.findall(r":[89]00\d", text))
    ports = dict(zip(addresses, reserve_ports(len(addresses)), strict=True))
    text = re.sub(r":[89]00\d", lambda match: f":{ports[match[0]]}", text)
    (tmp_path / "accounts.py").write_text(example(text, "class Accounts"))
    (tmp_path / "members.py").write_text(example(text, "add_self"))
    output = subprocess.check_output(
        [sys.executable, "members.py"], cwd=tmp_path, text=True, timeout=DEADLINE_S
    )
    assert output == text.split("first run prints\n\n```\n")[1].split("```")[0]


async def test_accounts_example_prints_documented_output_and_passes_its_tests(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ports = reserve_ports(2)
    text = DOCUMENT.read_text().replace(":8001", f":{ports[0]}").replace(":9001", f":{ports[1]}")
    program = example(text, "class Accounts")
    check = example(text, "test_accounts_can_be_replicated")
    replay = example(text, "RELEASE_1")
    printed = text.split("prints\n\n```\n")[1].split("```")[0]
    namespace: dict[str, Any] = {"__name__": "example"}
    exec(compile(program, "docs/guide/embedding.md", "exec", dont_inherit=True), namespace)
    async with asyncio.timeout(DEADLINE_S):
        await namespace["main"](tmp_path)
    assert capsys.readouterr().out == printed
    exec(compile(check, "docs/guide/embedding.md", "exec"), namespace)
    namespace["test_accounts_can_be_replicated"]()
    exec(compile(replay, "docs/guide/embedding.md", "exec"), namespace)
    namespace["test_old_commands_keep_their_meaning"]()
