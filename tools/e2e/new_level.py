"""The checks of ``upgrade.py`` for what the checkout's feature level has added."""

from dataclasses import dataclass
from typing import Any

from tools.bench.common.harness import Cluster
from tools.harness.cluster import HarnessNode, NodeResponse

_COUNTER = "level/counter"
_SECRET = "level/secret"

# (method, path, arguments) of requests that need the new level. Each would change ``_COUNTER`` or its TTL.
_NEW_REQUESTS: list[tuple[str, str, dict[str, Any]]] = [
    ("PUT", f"/v1/kv/{_COUNTER}?keep_ttl=true", {"data": b"7"}),
    *(
        ("POST", "/v1/txn", {"json": body})
        for body in (
            {"then": [{"put": {"key": _COUNTER, "value": "7", "keep_ttl": True}}]},
            {"then": [{"touch": {"key": _COUNTER, "ttl": "2h"}}]},
            {"then": [{"increment": {"key": _COUNTER, "by": -1, "min": 0}}]},
            {"then": [{"increment": {"key": _COUNTER, "ttl": "1h"}}]},
            {"if": [{"key": _COUNTER, "op": ">", "value": 1}], "then": [{"increment": {"key": _COUNTER}}]},
            {"if": [{"key": _COUNTER, "op": ">=", "value": "1"}], "then": [{"increment": {"key": _COUNTER}}]},
        )
    ),
    ("POST", "/v1/batch", {"json": {"ops": [{"increment": {"key": _COUNTER, "max": 100}}]}}),
]


async def check_new_operations_rejected(
    group: Cluster, *, new_node: HarnessNode, old_node: HarnessNode
) -> None:
    """Check that the nodes of a mixed cluster reject each new operation, instead of applying a part of it."""
    await group.put(new_node, _COUNTER, "5", "?ttl=1h")
    for method, path, arguments in _NEW_REQUESTS:
        for node, expected in ((new_node, "upgrade_unfinished"), (old_node, "bad_request")):
            reply = await group.request(method, node, path, **arguments)
            assert (reply.body.get("code"), reply.body.get("outcome")) == (expected, "not_applied"), (
                f"{node.title} should reject {path} {arguments} with {expected}: {reply.body}"
            )
    item = (await group.items(new_node, _COUNTER))[_COUNTER]
    assert (item["value"], item["version"]) == ("5", 1), f"a rejected request has changed {item}"


async def check_new_operations_work(group: Cluster, node: HarnessNode) -> None:
    """Send the same requests, on a key whose TTL dates from before the upgrade."""
    for method, path, arguments in _NEW_REQUESTS:
        reply = await group.request(method, node, path, **arguments)
        assert reply.status == 200, f"{path} {arguments} has failed: {reply.body}"
    item = (await group.items(node, _COUNTER))[_COUNTER]
    assert item["value"] == "10", f"unexpected: {item}"
    lease = (await group.request("GET", node, f"/v1/leases/{item['lease']}")).body
    assert lease["ttl_ms"] == 2 * 3_600_000, f"the TTL wasn't changed or kept: {lease}"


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
