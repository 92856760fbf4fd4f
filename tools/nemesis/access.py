"""The access control workload for a secured store: unauthorized clients, and their checker.

One client has no credentials, one has a token for other keys, and one uses tokens that were just revoked.
Each of their requests must be rejected, or find the store unavailable. No key that they try to write may ever
exist. The clients of all other workloads authenticate as an ordinary user.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Sequence
from typing import Any

from raftkv.verify.history import RecordedOutcome
from tools.harness.cluster import ProcessCluster
from tools.nemesis.client import WorkloadClient
from tools.nemesis.final_state import ItemsByKey
from tools.nemesis.http_client import kv_path
from tools.nemesis.request_log import PREFIX, LoggedRequest, RequestRecorder, select_requests

WORKER = "worker"
GUEST = "guest"
PREFIXES = {WORKER: "", GUEST: "guests/"}  # the key prefix that each user may read, write and watch
FORBIDDEN_KEYS = f"{PREFIX}forbidden/"
REJECTED_STATUSES = (401, 403)
ATTEMPTS_PER_TOKEN = 10
PAUSE_S = 0.1
TIMEOUT_MS = 3_000  # for account changes, which wait for all groups


async def create_users(cluster: ProcessCluster) -> dict[str, str]:
    """Create the users in ``PREFIXES``, and return a token for each. Raise AssertionError on timeout."""
    tokens: dict[str, str] = {}

    async def try_create() -> bool:
        leader = await cluster.leader()
        for user, prefix in PREFIXES.items():
            permission = {"actions": ["read", "write", "watch"], "prefix": prefix}
            await cluster.request("PUT", leader, f"/v1/roles/{user}", json={"permissions": [permission]})
            await cluster.request("PUT", leader, f"/v1/users/{user}", json={"roles": [user]})
            response = await cluster.request("POST", leader, "/v1/tokens", json={"user": user})
            if response.status != 201:
                return False
            tokens[user] = response.body["token"]
        return True

    await cluster.until(try_create, "the users are created")
    return tokens


class UnauthorizedClient(WorkloadClient):
    errors = (*REJECTED_STATUSES, 404, 409)  # the checker reports 404 and 409 as violations

    def __init__(
        self, name: str, nodes: list[str], rng: random.Random, record: RequestRecorder, token: str
    ) -> None:
        """Create a client that sends ``token``, or no credentials if it is empty."""
        super().__init__(name, nodes, rng, record)
        self._token = token

    async def run(self, stopping: asyncio.Event) -> None:
        while not stopping.is_set():
            await self.send_forbidden_request(self._token, stale=True)
        self.close()

    async def send_forbidden_request(self, token: str, *, stale: bool) -> None:
        """Send one forbidden request to a random node. If ``stale`` is set, it may be a stale read."""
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
        await self.send(
            "intrude", method, path, document, query=query, headers=_make_auth_headers(token), params=params
        )
        await self.pause_between_requests(failed=False, pause_s=PAUSE_S)


class RevokedTokenClient(UnauthorizedClient):
    """A client that creates and revokes tokens as the administrator, and then tries to use them.

    A partitioned node may still serve stale reads for a revoked token, and a partitioned group may serve any
    request. So the client sends no stale reads, and only uses a token if all groups have confirmed its
    revocation.
    """

    async def run(self, stopping: asyncio.Event) -> None:
        while not stopping.is_set():
            token = await self._create_revoked_token()
            for _ in range(ATTEMPTS_PER_TOKEN if token else 0):
                await self.send_forbidden_request(token, stale=False)
            await self.pause_between_requests(failed=not token, pause_s=PAUSE_S)
        self.close()

    async def _create_revoked_token(self) -> str:
        """Create, use and revoke a token. Return the token, or "" after a failure."""
        admin_headers = _make_auth_headers(self._token)
        created = await self.send(
            "create token",
            "POST",
            "/v1/tokens",
            {"user": WORKER},
            headers=admin_headers,
            timeout_ms=TIMEOUT_MS,
        )
        if not created.ok:
            return ""
        token: str = created.response["token"]
        self.switch_node()
        await self.send(
            "use token", "GET", "/v1/kv", query={"prefix": FORBIDDEN_KEYS}, headers=_make_auth_headers(token)
        )
        path = f"/v1/tokens/{created.response['id']}"
        revoked = await self.send(
            "revoke token", "DELETE", path, headers=admin_headers, timeout_ms=TIMEOUT_MS
        )
        return token if revoked.ok and not revoked.response.get("unconfirmed_groups") else ""


def _make_auth_headers(token: str) -> dict[str, str]:
    return {"Authorization": token and f"Bearer {token}"}


# -- checker -----------------------------------------------------------------------------------------------


def check_responses(requests: Sequence[LoggedRequest], data: ItemsByKey) -> list[str]:
    """Return a violation for each forbidden request that wasn't rejected, and each forbidden key."""
    completed = [
        request for request in select_requests(requests, "intrude") if request.outcome is RecordedOutcome.OK
    ]
    return [
        *(
            f"{request.client} got {request.status} for {request.params['request']}"
            for request in completed
            if request.status not in REJECTED_STATUSES
        ),
        *(
            f"{key!r} was written without permission"
            for key in data
            if key.startswith(FORBIDDEN_KEYS.encode())
        ),
    ]


def count(requests: Sequence[LoggedRequest]) -> Counter[str]:
    statuses = Counter(request.status for request in select_requests(requests, "intrude"))
    return Counter(
        {
            "refused: no credentials": statuses[401],
            "refused: no permission": statuses[403],
            "tokens revoked": sum(request.ok for request in select_requests(requests, "revoke token")),
        }
    )
