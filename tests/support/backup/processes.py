"""Helpers that run the backup and restore commands as subprocesses, for clusters of real nodes."""

import asyncio
import json
import subprocess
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


def run_backup_until(text: str, *arguments: object, count: int = 1) -> str:
    """Run a scheduled or continuous backup until it has printed ``text`` that often. Return its output."""
    command = [sys.executable, "-m", "raftkv", "backup", *map(str, arguments), f"--timeout={DEADLINE_S}s"]
    if "--follow" in arguments:
        command.append(f"--stop-timeout={DEADLINE_S}s")
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            assert process.stdout is not None
            output = ""
            while output.count(text) < count:
                line = process.stdout.readline()
                assert line, output
                output += line
            process.terminate()
            output += process.stdout.read()
            assert process.wait(DEADLINE_S) == 0, output
            return output
        finally:
            process.kill()
