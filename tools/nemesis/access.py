"""The access workload of a secured store: clients that must never get through.

One has no credentials, one has a token for other keys, and one has tokens that were revoked a moment ago.
Each of their requests must be refused, or find the store unavailable. No key that they write may ever exist.
The clients of all other workloads are an ordinary user.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Sequence
from typing import Any

from raftkv.verify.history import RecordedOutcome
from tests.support.cluster.harness import Cluster
from tools.nemesis.client import WorkloadClient
from tools.nemesis.final_state import Data
from tools.nemesis.http_client import kv_path
from tools.nemesis.request_log import PREFIX, Recorder, Request, select

WORKER = "worker"
GUEST = "guest"
PREFIXES = {WORKER: "", GUEST: "guests/"}  # of the keys that each user may read, write and watch
FORBIDDEN_KEYS = f"{PREFIX}forbidden/"
REFUSED = (401, 403)
ATTEMPTS_PER_TOKEN = 10
PAUSE_S = 0.1
TIMEOUT_MS = 3_000  # of changes of accounts: they wait for all groups


async def create_users(cluster: Cluster) -> dict[str, str]:
    """Create the users in ``PREFIXES``, and return a token of each. Raises AssertionError."""
    tokens: dict[str, str] = {}

    async def created() -> bool:
        leader = await cluster.leader()
        for user, prefix in PREFIXES.items():
            permission = {"actions": ["read", "write", "watch"], "prefix": prefix}
            await cluster.request("PUT", leader, f"/v1/roles/{user}", json={"permissions": [permission]})
            await cluster.request("PUT", leader, f"/v1/users/{user}", json={"roles": [user]})
            reply = await cluster.request("POST", leader, "/v1/tokens", json={"user": user})
            if reply.status != 201:
                return False
            tokens[user] = reply.body["token"]
        return True

    await cluster.until(created, "the users are created")
    return tokens


class Intruder(WorkloadClient):
    errors = (*REFUSED, 404, 409)  # the checker reports the others

    def __init__(self, name: str, nodes: list[str], rng: random.Random, record: Recorder, token: str) -> None:
        """``token``: "" for none."""
        super().__init__(name, nodes, rng, record)
        self._token = token

    async def run(self, stopping: asyncio.Event) -> None:
        while not stopping.is_set():
            await self.intrude(self._token, stale=True)
        self.close()

    async def intrude(self, token: str, *, stale: bool) -> None:
        """Send one request through any node. ``stale``: it may be a stale read."""
        key = f"{FORBIDDEN_KEYS}{self.rng.randrange(1_000)}"
        put = {"put": {"key": key, "value": ""}}
        consistency = {"consistency": "stale"} if stale and self.rng.random() < 0.5 else {}
        requests: list[tuple[str, str, dict[str, Any] | None, dict[str, str]]] = [
            ("GET", kv_path(key), None, consistency),
            ("GET", "/v1/kv", None, {"prefix": PREFIX, **consistency}),
            ("GET", "/v1/users", None, {}),
            ("PUT", kv_path(key), {}, {}),
            ("DELETE", kv_path(key), None, {}),
            ("POST", "/v1/txn", {"then": [put]}, {}),
            ("POST", "/v1/locks/forbidden", {"ttl": "1s"}, {}),
        ]
        method, path, document, query = self.rng.choice(requests)
        self.switch_node()
        params = {"request": f"{method} {path} {query} at {self.node}"}
        await self.send("intrude", method, path, document, query=query, headers=_bearer(token), params=params)
        await self.between_requests(failed=False, pause_s=PAUSE_S)


class FormerWorker(Intruder):
    """Creates and revokes tokens with the administrator's, and then tries to use them.

    A node that is cut off may serve stale reads to it, and a group that is cut off anything. So it uses a
    token only if all groups have confirmed its revocation.
    """

    async def run(self, stopping: asyncio.Event) -> None:
        while not stopping.is_set():
            token = await self._revoked_token()
            for _ in range(ATTEMPTS_PER_TOKEN if token else 0):
                await self.intrude(token, stale=False)
            await self.between_requests(failed=not token, pause_s=PAUSE_S)
        self.close()

    async def _revoked_token(self) -> str:
        """A token that was valid a moment ago; "" after a failure."""
        admin = _bearer(self._token)
        created = await self.send(
            "create token", "POST", "/v1/tokens", {"user": WORKER}, headers=admin, timeout_ms=TIMEOUT_MS
        )
        if not created.ok:
            return ""
        token: str = created.response["token"]
        self.switch_node()
        await self.send(
            "use token", "GET", "/v1/kv", query={"prefix": FORBIDDEN_KEYS}, headers=_bearer(token)
        )
        path = f"/v1/tokens/{created.response['id']}"
        revoked = await self.send("revoke token", "DELETE", path, headers=admin, timeout_ms=TIMEOUT_MS)
        return token if revoked.ok and not revoked.response.get("unconfirmed_groups") else ""


def _bearer(token: str) -> dict[str, str]:
    return {"Authorization": token and f"Bearer {token}"}


# -- checker -----------------------------------------------------------------------------------------------


def check_responses(requests: Sequence[Request], data: Data) -> list[str]:
    """Return violations."""
    answered = [request for request in select(requests, "intrude") if request.outcome is RecordedOutcome.OK]
    return [
        *(
            f"{request.client} got {request.status} for {request.params['request']}"
            for request in answered
            if request.status not in REFUSED
        ),
        *(
            f"{key!r} was written without permission"
            for key in data
            if key.startswith(FORBIDDEN_KEYS.encode())
        ),
    ]


def count(requests: Sequence[Request]) -> Counter[str]:
    statuses = Counter(request.status for request in select(requests, "intrude"))
    return Counter(
        {
            "refused: no credentials": statuses[401],
            "refused: no permission": statuses[403],
            "tokens revoked": sum(request.ok for request in select(requests, "revoke token")),
        }
    )
