"""The checks of ``upgrade.py`` for what the checkout's feature level has added."""

import asyncio
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from tools.bench.common.harness import Cluster
from tools.e2e.builds import Build
from tools.harness.cluster import HarnessNode, NodeResponse

_SECRET = "level/secret"
_ERASED_NAME = "ada.lovelace"
_ERASED_KEY = f"level/erased/{_ERASED_NAME}"
_LAST_KEY = "level/last"
_EMPTY_RANGE = {"key": "none/", "end": "none0", "target": "revisions_hash", "value": sha256().hexdigest()}
_NEW_REQUESTS: list[tuple[str, str, Any]] = [
    ("POST", "/v1/tenants", {"tenant": "limited/", "max_bytes": 1 << 20}),
    ("PUT", "/v1/queues/limited/limit", {"max_running": 1}),
    ("POST", "/v1/txn", {"if": [_EMPTY_RANGE], "then": [{"put": {"key": "level/scanned", "value": "1"}}]}),
    ("POST", "/v1/erase?prefix=level/erased/", None),
]


async def check_mixed_cluster(
    group: Cluster, *, new_node: HarnessNode, old_node: HarnessNode, has_new_level: bool
) -> None:
    """Check that both builds reject the new operations, or run them if the last release has their level."""
    await group.put(old_node, _ERASED_KEY, "1")
    if has_new_level:
        await _check_new_operations_rejected(group, new_node, old_node)
        return
    for node in (new_node, old_node):
        await check_new_operations_work(group, node)
        await group.put(old_node, _ERASED_KEY, "1")


async def _check_new_operations_rejected(
    group: Cluster, new_node: HarnessNode, old_node: HarnessNode
) -> None:
    for method, path, body in _NEW_REQUESTS:
        reply = await group.request(method, new_node, path, json=body)
        assert (reply.body.get("code"), reply.body.get("outcome")) == ("upgrade_unfinished", "not_applied"), (
            f"{new_node.title} should reject {method} {path}: {reply.body}"
        )
        reply = await group.request(method, old_node, path, json=body)
        assert reply.status in (400, 404, 405), (
            f"{old_node.title} should reject {method} {path}: {reply.body}"
        )
    assert await group.items(new_node, _ERASED_KEY), "a rejected request was applied"


async def check_new_operations_work(group: Cluster, node: HarnessNode) -> None:
    """Check that ``node`` runs the new operations. The last release has written the erased key."""
    assert _find_erased_name(group)
    for method, path, body in _NEW_REQUESTS:
        reply = await group.request(method, node, path, json=body)
        assert reply.status in (200, 201), f"{method} {path} has failed: {reply.body}"

    async def is_erased() -> bool:
        return not _find_erased_name(group)

    await group.until(is_erased, "no file has the erased key's name")


def _find_erased_name(group: Cluster) -> bool:
    for path in [path for node in group.nodes for path in node.data_dir.rglob("*")]:
        with suppress(FileNotFoundError, IsADirectoryError):
            if _ERASED_NAME.encode() in path.read_bytes():
                return True
    return False


@asynccontextmanager
async def backing_up_with_old_build(group: Cluster, old: Build, new: Build) -> AsyncIterator[None]:
    """Run the last release's continuous backup during the block, and then its single backup. Read both."""
    endpoints = ("--endpoints", ",".join(node.url for node in group.nodes))
    with TemporaryDirectory() as temporary:
        directory, file = Path(temporary) / "continuous", Path(temporary) / "backup.snap"
        directory.mkdir()

        async def has_begun() -> bool:
            return any(directory.glob("*.log"))

        follower = await asyncio.create_subprocess_exec(
            *old.program, "backup", "--follow", str(directory), *endpoints, stdout=PIPE
        )
        try:
            await group.until(has_begun, "the continuous backup has begun")
            yield
            await group.put(group.nodes[0], _LAST_KEY, "1")
        finally:
            follower.terminate()
            await follower.communicate()
        assert follower.returncode == 0, f"the continuous backup of {old.name} has failed"
        await _run(old, "backup", str(file), *endpoints)
        for backup in (directory, file):
            export = await _run(new, "export", "--prefix", "level/", "--backup", str(backup))
            assert _LAST_KEY in export, f"{backup.name} of {old.name} lacks the last write"
            assert _ERASED_KEY not in export, f"{backup.name} of {old.name} lacks the erasure"


async def _run(build: Build, *arguments: str) -> str:
    process = await asyncio.create_subprocess_exec(*build.program, *arguments, stdout=PIPE)
    output, _ = await process.communicate()
    assert process.returncode == 0, f"{arguments[0]} of {build.name} has failed, see above"
    return output.decode()


@dataclass
class StoredRead:
    """A transaction with an idempotency key, whose stored result has a value that is then purged."""

    group: Cluster
    response: dict[str, Any]

    @classmethod
    async def create(cls, group: Cluster, node: HarnessNode) -> StoredRead:
        await group.put(node, _SECRET, "hunter2")
        reply = await _send_read(group, node)
        assert b"hunter2" in reply.raw
        await group.put(node, _SECRET, "replaced")
        return cls(group, reply.body)

    async def purge(self, node: HarnessNode) -> None:
        reply = await self.group.request("POST", node, "/v1/purge", params={"key": _SECRET})
        assert reply.status == 200, f"the purge has failed: {reply.body}"

    async def check_unchanged(self) -> None:
        """Check that a retry gets the first response at each node, as it does from the last release."""
        for node in self.group.nodes:
            body = (await _send_read(self.group, node)).body
            assert body == self.response, f"{node.title} returns {body} instead of {self.response}"

    async def check_erased(self) -> None:
        for node in self.group.nodes:
            body = (await _send_read(self.group, node)).body
            assert (body["revision"], body["results"]) == (self.response["revision"], None), (
                f"{node.title} returns {body} after the purge"
            )


async def _send_read(group: Cluster, node: HarnessNode) -> NodeResponse:
    body = {"then": [{"get": {"key": _SECRET}}, {"increment": {"key": "level/reads"}}]}
    return await group.request("POST", node, "/v1/txn", json=body, headers={"Idempotency-Key": "read 1"})
