"""Helpers that run the backup and restore commands as subprocesses, for clusters of real nodes."""

import asyncio
import json
import sys
from pathlib import Path
from typing import Any

from tools.harness.cluster import HarnessNode, ProcessCluster
from tools.harness.waiting import DEADLINE_S


async def run_raftkv_json(*arguments: object) -> dict[str, Any]:
    """Run a command that must succeed. Return its JSON output."""
    command = (sys.executable, "-m", "raftkv", *map(str, arguments), "--output", "json")
    process = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    out, err = await process.communicate()
    assert process.returncode == 0, err.decode()
    document: dict[str, Any] = json.loads(out)
    return document


async def back_up_cluster(cluster: ProcessCluster, path: Path) -> dict[str, Any]:
    endpoints = ",".join(node.url for node in cluster.nodes)
    return await run_raftkv_json("backup", path, "--endpoints", endpoints, "--timeout", f"{DEADLINE_S}s")


async def restore_node(path: Path, node: HarnessNode, *options: object) -> dict[str, Any]:
    node_options = ("--data-dir", node.data_dir, "--id", node.name, "--cluster", node.cluster)
    return await run_raftkv_json("restore", path, *node_options, *options)
