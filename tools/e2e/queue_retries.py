"""A part of ``queue_upgrade.py``: requests that race with a replacement are retried at the other build.

Such a request needs a second write, with a derived idempotency key. Each request has a numbered key, as those
of the clients do, and increments a counter of its own if it can carry writes.
"""

import asyncio
import random
import re
import secrets
from dataclasses import dataclass
from typing import Any

from tools.bench.common.harness import Cluster
from tools.e2e.builds import Build
from tools.harness.cluster import HarnessNode, NodeResponse

_QUEUE_PATH = "/v1/queues/retried"
_REPLACEMENT = {"id": "a", "value": "", "if_duplicate": "replace"}
_ROUTES = "jobs", "ack", "fail", "release"

# How many requests of each kind are sent, so that some lose their race.
_ROUNDS = 25
# A request starts up to this long after its rival, so that it sometimes loses the race even at the leader.
_MAX_STAGGER_S = 0.005


@dataclass(frozen=True)
class _SentRequest:
    route: str
    body: dict[str, Any]
    idempotency_key: str
    counter: str | None


class QueueRetries:
    """The checks. Each raises ``AssertionError`` if it fails."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    async def check_mixed_cluster(self, old_node: HarnessNode, new_node: HarnessNode) -> None:
        """Check that a retry gets the first response, and changes nothing, in both directions."""
        for first_node, retry_node in (old_node, new_node), (new_node, old_node):
            for route in _ROUTES:
                for _ in range(_ROUNDS):
                    request, response = await self._race(route, first_node)
                    await self._check_retry(request, response, retry_node)

    async def check_downgrade(self, node: HarnessNode, old: Build, new: Build) -> None:
        """Check that a downgraded node recognizes a retry, and upgrade it again. Another must be old."""
        races = [await self._race(route, node) for route in _ROUTES for _ in range(_ROUNDS)]
        await self.restart(node, old)
        for request, response in races:
            await self._check_retry(request, response, node)
        await self.restart(node, new)

    async def check_upgraded_cluster(self) -> None:
        """Check that no key is stored for an hour, and that another node recognizes a retry."""
        node, other, *_ = self._cluster.nodes
        key_count = await self._count_idempotency_keys(node)
        races = [await self._race(route, node) for route in _ROUTES for _ in range(_ROUNDS)]
        assert await self._count_idempotency_keys(node) == key_count, "new nodes have stored plain keys"
        for request, response in races:
            await self._check_retry(request, response, other)

    async def restart(self, node: HarnessNode, build: Build) -> None:
        await node.terminate()
        build.install(node)
        node.start()
        await self._cluster.until_serving(node)
        build.check_node(node)
        await self._cluster.until_caught_up(node)

    async def _check_retry(self, request: _SentRequest, response: NodeResponse, node: HarnessNode) -> None:
        retry = await self._send(request, node)
        assert retry.body == response.body, f"{request} got {response.body}, but then {retry.body}"
        await self._check_applied_once(request)

    async def _race(self, route: str, node: HarnessNode) -> tuple[_SentRequest, NodeResponse]:
        """Send a request to ``node``, while another node replaces its job. Remove the job afterwards."""
        body: dict[str, Any] = dict(_REPLACEMENT)
        if route != "jobs":
            await self._call("POST", node, "/jobs", json=_REPLACEMENT)
            job = (await self._call("POST", node, "/take?wait=10s", json={"ttl": "1m"}))["job"]
            body = {"receipt": job["receipt"]}
        if route == "fail":
            body |= {"error": "no use", "max_attempts": 1}
        client_id = secrets.token_hex(16)
        counter = f"{{retried}}/{client_id}" if route in ("jobs", "ack") else None
        if counter is not None:
            body["then"] = [{"increment": {"key": counter}}]
        request = _SentRequest(route, body, f"client:{client_id}:1:1", counter)

        async def send_staggered() -> NodeResponse:
            await asyncio.sleep(random.uniform(0, _MAX_STAGGER_S))
            return await self._send(request, node)

        rival = self._call("POST", random.choice(self._cluster.others(node)), "/jobs", json=_REPLACEMENT)
        _, response = await asyncio.gather(rival, send_staggered())
        assert response.status < 300, f"{request} got {response.body}"
        await self._call("DELETE", node, "/jobs/a")
        return request, response

    async def _check_applied_once(self, request: _SentRequest) -> None:
        node = self._cluster.nodes[0]
        if request.counter is not None:
            count = (await self._cluster.get(node, request.counter)).raw
            assert count == b"1", f"the counter of {request} is {count!r}"
        jobs = (await self._call("GET", node, "/jobs"))["jobs"]
        assert not jobs, f"the retry of {request} has added {jobs}"

    async def _send(self, request: _SentRequest, node: HarnessNode) -> NodeResponse:
        headers = {"Idempotency-Key": request.idempotency_key}
        path = f"{_QUEUE_PATH}/{request.route}"
        return await self._cluster.request("POST", node, path, json=request.body, headers=headers)

    async def _call(self, method: str, node: HarnessNode, path: str, **arguments: Any) -> dict[str, Any]:
        response = await self._cluster.request(method, node, _QUEUE_PATH + path, **arguments)
        assert response.status < 300, f"{method} {path} got {response.body}"
        return response.body

    async def _count_idempotency_keys(self, new_node: HarnessNode) -> float:
        await self._cluster.until_caught_up(new_node)
        metrics = (await self._cluster.request("GET", new_node, "/metrics")).raw.decode()
        match = re.search(r"^raftkv_idempotency_keys (\S+)$", metrics, re.MULTILINE)
        assert match is not None, f"{new_node.title} doesn't report its idempotency keys"
        return float(match[1])
