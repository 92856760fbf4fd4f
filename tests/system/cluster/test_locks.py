"""Tests for ``raftkv lock`` with a real node. For lock expiry, see tests/unit/cluster/test_leases.py."""

import asyncio
from pathlib import Path

import pytest

from raftkv.launcher import PROGRAM
from tools.harness.cluster import HarnessNode, launch_cluster
from tools.harness.waiting import DEADLINE_S, until


async def lock(node: HarnessNode, script: str) -> asyncio.subprocess.Process:
    options = ("--endpoints", node.url, "--ttl", "1h", "--timeout", f"{DEADLINE_S:g}s")
    return await asyncio.create_subprocess_exec(
        *PROGRAM, "lock", "cron", *options, "--", "sh", "-c", script, stdout=asyncio.subprocess.PIPE
    )


async def read_fencing_token(command: asyncio.subprocess.Process) -> int:
    output, _ = await command.communicate()
    assert command.returncode == 0
    return int(output)


@pytest.mark.deep
async def test_lock_command_is_exclusive_and_proceeds_once_lease_of_killed_holder_is_revoked(
    tmp_path: Path,
) -> None:
    guarded = tmp_path / "guarded"
    began = tmp_path / "began"
    async with launch_cluster(tmp_path, size=1) as cluster:
        (node,) = cluster.nodes
        # mkdir fails if both commands run at the same time.
        script = f"mkdir {guarded} && echo $RAFTKV_FENCING_TOKEN && rmdir {guarded}"
        tokens = {
            await read_fencing_token(process) for process in [await lock(node, script) for _ in range(2)]
        }
        assert len(tokens) == 2

        killed = await lock(node, f"touch {began}; exec sleep 600")
        await until(began.exists, "the start of the command")
        killed.kill()
        await killed.communicate()
        following = await lock(node, "echo $RAFTKV_FENCING_TOKEN")
        # Revoking the killed command's lease simulates its expiry.
        holder = (await cluster.request("GET", node, "/v1/locks/cron")).body["holder"]
        assert (await cluster.request("DELETE", node, f"/v1/leases/{holder['lease']}")).status == 200
        assert await read_fencing_token(following) > max(tokens)
