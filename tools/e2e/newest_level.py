"""The checks of ``upgrade.py`` for what the newest feature level has added. The last release has it too."""

from dataclasses import dataclass
from typing import Any

from tools.bench.common.harness import Cluster
from tools.harness.cluster import HarnessNode, NodeResponse

_COUNTER = "level/counter"
_SECRET = "level/secret"
_IMPORTED = "level/imported"
_NEW_REQUEST = {"then": [{"put": {"key": _IMPORTED, "value": "7", "ttl": "2h", "remaining": "1h"}}]}


async def check_newest_operations_work(group: Cluster, node: HarnessNode) -> None:
    """Check that ``node`` accepts the newest operations, and that all nodes apply the newest rules."""
    await group.put(node, _COUNTER, "5")
    reply = await group.request("POST", node, "/v1/txn", json=_NEW_REQUEST)
    assert reply.status == 200, f"{_NEW_REQUEST} has failed: {reply.body}"
    item = (await group.items(node, _IMPORTED))[_IMPORTED]
    assert item["remaining_ms"] <= item["ttl_ms"] / 2 == 3_600_000, f"unexpected: {item}"
    assert all(await _increment_with_ttl(group, node)), "the counter is still permanent"


async def _increment_with_ttl(group: Cluster, node: HarnessNode) -> list[int | None]:
    """Return the counter's lease on each node afterwards."""
    body = {"then": [{"increment": {"key": _COUNTER, "ttl": "1h"}}]}
    assert (await group.request("POST", node, "/v1/txn", json=body)).status == 200
    return [(await group.items(each, _COUNTER))[_COUNTER]["lease"] for each in group.nodes]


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
