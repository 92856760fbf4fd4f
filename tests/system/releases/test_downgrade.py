"""Tests for downgrading a node whose log uses features of a newer release."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raftkv import Client
from raftkv.launcher import PROGRAM, NodeProcess
from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL
from tools.harness.waiting import DEADLINE_S, block_until

NEWER_RELEASE = f"""
from raftkv.state_machine.commands import feature_levels
feature_levels.FEATURE_LEVEL = {FEATURE_LEVEL + 1}
from raftkv.cli import main
main()
"""


@contextmanager
def newer_release(node: NodeProcess, number: int) -> Iterator[Client]:
    """Run the newer release, and kill it before it takes a snapshot. ``number`` counts these runs."""
    node.program = (sys.executable, "-c", NEWER_RELEASE)
    node.start()
    try:
        block_until(lambda: node.log_path.read_text().count("Node started") == number)
        with Client(node.url, timeout=DEADLINE_S) as client:
            yield client
    finally:
        node.kill()
        assert node.process is not None
        node.process.wait(DEADLINE_S)
        node.program = PROGRAM


def test_downgraded_node_exits_on_log_from_newer_release_and_leaves_data_intact(tmp_path: Path) -> None:
    (node,) = NodeProcess.plan_cluster(tmp_path, 1)
    with newer_release(node, 1) as client:
        client.put("key", "kept")

    result = subprocess.run(node.command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert result.returncode == 78
    assert "features of a newer release" in result.stderr

    with newer_release(node, 2) as client:
        item = client.get("key")
    assert item is not None
    assert item.text == "kept"
