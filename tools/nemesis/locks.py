"""The lock workload: clients compete for locks, write with fencing tokens, and sometimes stall as holders.

A lock is acquired with a TTL, or with an existing lease. A client *holds* it from each response (to an
acquisition or a keepalive) until the TTL has passed since the lease's last successful grant or keepalive was
sent, or until it sends a release. No two clients may hold a lock at the same time, and fencing tokens must
increase.

Writes go to a key that stores the last writer's token. A transaction compares the tokens: it must accept the
holder's token, and reject tokens that are older than the last writer's.
"""

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from raftkv.verify.history import RecordedOutcome
from tools.nemesis.change_log import ChangeLog
from tools.nemesis.client import WorkloadClient
from tools.nemesis.final_state import ItemsByKey
from tools.nemesis.pause import pause
from tools.nemesis.request_log import PREFIX, LoggedRequest, RevisionTimes, select_requests

LOCKS = ("one", "two")
FENCED_KEYS = f"{PREFIX}fence/"
TTL_MS = 1_000
WAIT_MS = 1_500
MAX_ATTEMPTS = 6
# Probabilities.
NO_RELEASE_PROBABILITY = 0.15
LONG_PAUSE_PROBABILITY = 0.15


class LockClient(WorkloadClient):
    errors = (404, 409)

    async def run(self, stopping: asyncio.Event) -> None:
        while not stopping.is_set():
            lock = self.rng.choice(LOCKS)
            with_ttl = self.rng.random() < 0.5
            acquired = await (self._acquire_with_ttl(lock) if with_ttl else self._acquire_with_lease(lock))
            if acquired.ok:
                grant = acquired.response
                params = {**acquired.params, "lease": grant["lease"], "token": grant["fencing_token"]}
                await self._use_lock(params)
            await self.pause_between_requests(failed=not acquired.ok, pause_s=0.03)
        self.close()

    async def _acquire_with_ttl(self, lock: str) -> LoggedRequest:
        wait_ms = self.rng.choice((0, WAIT_MS, WAIT_MS))
        return await self._acquire({"ttl": f"{TTL_MS}ms"}, wait_ms, {"lock": lock, "ttl_ms": TTL_MS})

    async def _acquire_with_lease(self, lock: str) -> LoggedRequest:
        """Grant a lease and acquire the lock, waiting in short requests to renew the lease in between."""
        params: dict[str, Any] = {"lock": lock, "ttl_ms": TTL_MS}
        grant = {"ttl": f"{TTL_MS}ms", "key": lock}
        request = await self.send("grant for a lock", "POST", "/v1/leases", grant, params=params)
        for _ in range(MAX_ATTEMPTS):
            if not request.ok:
                break
            lease = request.response["lease"]
            renewed = {**params, "renewed": request.call}
            acquired = await self._acquire({"lease": lease}, TTL_MS // 4, renewed)
            if acquired.ok or acquired.status == 404:
                return acquired
            if acquired.status != 409:
                self.switch_node()
            request = await self.send("renew", "POST", f"/v1/leases/{lease}/keepalive", params=params)
        return replace(request, outcome=RecordedOutcome.FAIL)

    async def _acquire(self, document: dict[str, Any], wait_ms: int, params: dict[str, Any]) -> LoggedRequest:
        """Send an acquire request. With an existing lease, ``params["renewed"]`` is its last renewal."""
        path = f"/v1/locks/{params['lock']}"
        query = {"wait": f"{wait_ms}ms"}
        return await self.send("acquire", "POST", path, document, query=query, params=params, wait_ms=wait_ms)

    async def _use_lock(self, params: dict[str, Any]) -> None:
        lease = params["lease"]
        token = params["token"]
        for _ in range(self.rng.randint(1, 4)):
            renewed = await self.send("renew lock", "POST", f"/v1/leases/{lease}/keepalive", params=params)
            if not renewed.ok:
                break
            await self.send("fenced write", "POST", "/v1/txn", build_fenced_write(params), params=params)
            await pause(self.rng.uniform(0, TTL_MS / 3_000))
        if self.rng.random() < LONG_PAUSE_PROBABILITY:  # the lock expires, and the client doesn't notice
            await pause(TTL_MS / 1000 * self.rng.uniform(1.0, 2.0))
            await self.send("fenced write", "POST", "/v1/txn", build_fenced_write(params), params=params)
        if self.rng.random() >= NO_RELEASE_PROBABILITY:
            query = {"fencing_token": str(token)} if self.rng.random() < 0.5 else {"lease": str(lease)}
            await self.send("release", "DELETE", f"/v1/locks/{params['lock']}", query=query, params=params)


def build_fenced_write(params: dict[str, Any]) -> dict[str, Any]:
    """Build a transaction that writes the token, unless the key holds a larger token."""
    key = f"{FENCED_KEYS}{params['lock']}"
    value = f"{params['token']:012}"
    return {
        "if": [{"key": key, "target": "value", "op": ">", "value": value}],
        "else": [{"put": {"key": key, "value": value}}],
    }


# -- checker -----------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, order=True)
class HoldInterval:
    """An interval during which ``client`` certainly holds the lock."""

    start: float
    end: float
    token: int
    client: str

    def __str__(self) -> str:
        return f"{self.client} with token {self.token} (from {self.start:.3f} to {self.end:.3f})"


def holds_by_lock(requests: Sequence[LoggedRequest]) -> dict[str, list[HoldInterval]]:
    """Return each lock's hold intervals, sorted by start time."""
    released = {
        (release.params["lock"], release.params["token"]): release.call
        for release in select_requests(requests, "release")
    }
    holds: defaultdict[str, list[HoldInterval]] = defaultdict(list)
    for request in select_requests(requests, "acquire", "renew lock"):
        if not request.ok:
            continue
        if request.kind == "acquire":
            token = request.response["fencing_token"]
            renewed = request.params.get("renewed", request.call)
        else:
            token = request.params["token"]
            renewed = request.call
        expires = renewed + request.params["ttl_ms"] / 1000
        end = min(expires, released.get((request.params["lock"], token), expires))
        if request.end < end:
            holds[request.params["lock"]].append(HoldInterval(request.end, end, token, request.client))
    return {lock: sorted(intervals) for lock, intervals in holds.items()}


def check_responses(requests: Sequence[LoggedRequest], data: ItemsByKey) -> list[str]:
    """Return the violations that are detectable without the change log."""
    violations: list[str] = []
    holds = holds_by_lock(requests)
    owners: dict[tuple[str, int], str] = {}
    for request in select_requests(requests, "acquire"):
        lock = request.params["lock"]
        token = request.response.get("fencing_token", 0)
        if request.ok and owners.setdefault((lock, token), request.client) != request.client:
            violations.append(f"token {token} of lock {lock} was granted twice")
    written = [request for request in select_requests(requests, "fenced write") if request.ok]
    for lock in LOCKS:
        violations += _check_holds(lock, holds.get(lock, []))
        writes = [request for request in written if request.params["lock"] == lock]
        violations += _check_writes(lock, writes, holds.get(lock, []), data)
    return violations


def check(requests: Sequence[LoggedRequest], log: ChangeLog, times: RevisionTimes) -> list[str]:
    """Return the discrepancies between the requests and the change log."""
    violations: list[str] = []
    for request in select_requests(requests, "fenced write"):
        if request.ok and not request.response["succeeded"]:
            violations += _check_logged(request, log)
    for lock in LOCKS:
        violations += _check_fenced_key(lock, log)
    return violations


def _check_holds(lock: str, holds: Sequence[HoldInterval]) -> Iterator[str]:
    last: HoldInterval | None = None
    for hold in holds:
        if last is not None and hold.token != last.token:
            if hold.start < last.end:
                yield f"lock {lock} has two holders: {last}, and {hold}"
            elif hold.token < last.token:
                yield f"tokens of lock {lock} don't grow: {last}, then {hold}"
        if last is None or hold.end > last.end:
            last = hold


def _check_writes(
    lock: str, writes: Sequence[LoggedRequest], holds: Sequence[HoldInterval], data: ItemsByKey
) -> Iterator[str]:
    accepted = [request for request in writes if not request.response["succeeded"]]
    tokens = RevisionTimes((request.end, request.params["token"]) for request in accepted)
    for request in writes:
        token = request.params["token"]
        if request.response["succeeded"]:  # the key has a larger token
            for hold in holds:
                if hold.token == token and hold.start <= request.call and request.end <= hold.end:
                    yield f"lock {lock}: a write with a valid token was rejected: {hold}"
        elif token < (highest := tokens.highest_before(request.call)):
            yield f"lock {lock}: a write with token {token} was accepted after one with {highest}"
    final = data.get(f"{FENCED_KEYS}{lock}".encode())
    if (int(final.value or 0) if final else 0) < (highest := tokens.highest_before(math.inf)):
        yield f"lock {lock}: the write with token {highest} is lost: found {final}"


def _check_logged(request: LoggedRequest, log: ChangeLog) -> Iterator[str]:
    token = request.params["token"]
    lock = request.params["lock"]
    logged = [(change.key, change.value) for change in log.by_revision.get(request.revision or 0, [])]
    if logged != [(f"{FENCED_KEYS}{lock}", f"{token:012}")]:
        yield f"a write with token {token} was acknowledged at {request.revision}, but found {logged}"


def _check_fenced_key(lock: str, log: ChangeLog) -> Iterator[str]:
    highest = ""
    for change in log.by_key.get(f"{FENCED_KEYS}{lock}", []):
        value = change.value or ""
        if value < highest:
            yield f"lock {lock}: revision {change.revision} was written with token {value}, after {highest}"
        highest = max(highest, value)


def count(requests: Sequence[LoggedRequest]) -> Counter[str]:
    acquired = [request for request in select_requests(requests, "acquire") if request.ok]
    written = [request for request in select_requests(requests, "fenced write") if request.ok]
    return Counter(
        {
            "locks acquired": len(acquired),
            "locks acquired with a lease": sum("renewed" in request.params for request in acquired),
            "fenced writes accepted": sum(not request.response["succeeded"] for request in written),
            "fenced writes rejected": sum(request.response["succeeded"] for request in written),
        }
    )
