"""The lease workload: clients grant a lease, attach a key, renew the lease, and then abandon or revoke it.

A lease must not expire before its TTL has passed since the last successful grant or keepalive *was sent*.
(All processes share one clock here.) A client observes expiry in two ways: it gets a "no such lease" error,
or it sees a revision at or after the deletion of the lease's key. At the end, all leases must have expired.
"""

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from tools.harness.cluster import ProcessCluster
from tools.nemesis.change_log import ChangeLog
from tools.nemesis.client import WorkloadClient
from tools.nemesis.final_state import ItemsByKey
from tools.nemesis.http_client import kv_path
from tools.nemesis.pause import pause
from tools.nemesis.request_log import PREFIX, LoggedRequest, RevisionTimes, select_requests

KEY_PREFIX = f"{PREFIX}lease/"
TTLS_MS = (600, 1_000, 2_000)
MAX_KEEPALIVES = 8
# Measured from the last keepalive and the last repair. A new leader may restart the TTL.
EXPIRY_DEADLINE_S = 2 * max(TTLS_MS) / 1000 + 4.0
NO_SUCH_LEASE = "no_such_lease"


class LeaseClient(WorkloadClient):
    errors = (404,)

    _lease_count = 0

    async def run(self, stopping: asyncio.Event) -> None:
        while not stopping.is_set():
            self._lease_count += 1
            key = f"{KEY_PREFIX}{self.name}/{self._lease_count}"
            ttl_ms = self.rng.choice(TTLS_MS)
            if self.rng.random() < 0.3:
                await self._put(key, {"ttl": f"{ttl_ms}ms"}, {"key": key, "ttl_ms": ttl_ms})
            else:
                await self._use_lease(key, ttl_ms, stopping)
            self.switch_node()
            await pause(self.rng.uniform(0, 0.2))
        self.close()

    async def _put(self, key: str, query: dict[str, str], params: dict[str, object]) -> LoggedRequest:
        return await self.send("put", "PUT", kv_path(key), {}, query=query, params=params)

    async def _use_lease(self, key: str, ttl_ms: int, stopping: asyncio.Event) -> None:
        params: dict[str, object] = {"key": key, "ttl_ms": ttl_ms}
        grant = {"ttl": f"{ttl_ms}ms", "key": key}
        granted = await self.send("grant", "POST", "/v1/leases", grant, params=params)
        if not granted.ok:
            return
        lease = granted.response["lease"]
        params = {**params, "lease": lease}
        if not (await self._put(key, {"lease": str(lease)}, params)).ok:
            return
        for _ in range(self.rng.randint(0, MAX_KEEPALIVES)):
            await pause(ttl_ms / 1000 * self.rng.uniform(0.1, 0.6))
            if stopping.is_set():
                return
            renewed = await self.send("keepalive", "POST", f"/v1/leases/{lease}/keepalive", params=params)
            if renewed.error_code == NO_SUCH_LEASE:
                return
            if not renewed.ok:
                self.switch_node()
            if self.rng.random() < 0.2:
                await self.send("read", "GET", f"/v1/leases/{lease}", params=params)
        if self.rng.random() < 0.3:
            await self.send("revoke", "DELETE", f"/v1/leases/{lease}", params=params)


async def wait_until_all_expired(cluster: ProcessCluster) -> None:
    """Wait until there are no leases. Raises AssertionError."""
    remaining: list[object] = []

    async def none_left() -> bool:
        reply = await cluster.request("GET", cluster.nodes[0], "/v1/leases?timeout=2s")
        remaining[:] = reply.body.get("leases", [reply])
        return not remaining

    try:
        await cluster.until(none_left, "all leases have expired", EXPIRY_DEADLINE_S)
    except AssertionError as error:
        raise AssertionError(
            f"leases not expired {EXPIRY_DEADLINE_S:g} s after the last keepalive: {remaining[:5]}"
        ) from error


# -- checker -----------------------------------------------------------------------------------------------


@dataclass(slots=True)
class _ObservedLease:
    """A lease as its client saw it. It must exist until ``valid_until``, unless it was revoked."""

    name: str = ""
    valid_until: float = -math.inf
    revoked_at: float = math.inf  # when revocation was requested
    expiry_observations: list[tuple[float, str]] = field(
        default_factory=list
    )  # when and how a client noticed

    def renew(self, request: LoggedRequest) -> None:
        self.valid_until = max(self.valid_until, request.call + request.params["ttl_ms"] / 1000)

    def violations(self) -> Iterator[str]:
        time, evidence = min(self.expiry_observations, default=(math.inf, ""))
        if time < min(self.valid_until, self.revoked_at):
            yield f"{self.name} expired at least {self.valid_until - time:.3f} s early: {evidence}"


def check_responses(requests: Sequence[LoggedRequest], data: ItemsByKey) -> list[str]:
    """Return the violations that are detectable without the change log.

    ``data`` is the store's content after all leases have expired.
    """
    early = [
        violation for lease in _reconstruct_leases(requests).values() for violation in lease.violations()
    ]
    remaining_keys = [key.decode() for key in data if key.startswith(KEY_PREFIX.encode())]
    return early + [f"{key} exists after all leases have expired" for key in remaining_keys]


def check(requests: Sequence[LoggedRequest], log: ChangeLog, times: RevisionTimes) -> list[str]:
    """Return the discrepancies between the requests and the change log."""
    leases = _reconstruct_leases(requests)
    for lease in leases.values():
        lease.expiry_observations.clear()  # see ``check_responses``
    violations: list[str] = []
    for request in select_requests(requests, "put"):
        violations += _check_put(request, leases, log, times)
    for lease in leases.values():
        violations += lease.violations()
    return violations


def _reconstruct_leases(requests: Sequence[LoggedRequest]) -> defaultdict[object, _ObservedLease]:
    """Reconstruct the leases from the requests, keyed by lease id."""
    leases: defaultdict[object, _ObservedLease] = defaultdict(_ObservedLease)
    for request in select_requests(requests, "grant", "put", "keepalive", "read", "revoke"):
        lease_id = request.response.get("lease") or request.params.get("lease")
        if lease_id is None:
            continue
        lease = leases[lease_id]
        lease.name = f"lease {lease_id}"
        if request.kind == "revoke":
            lease.revoked_at = min(lease.revoked_at, request.call)
        elif request.error_code == NO_SUCH_LEASE:
            lease.expiry_observations.append((request.end, f"{request.kind} returned {NO_SUCH_LEASE}"))
        elif request.ok and request.kind in ("grant", "keepalive"):
            lease.renew(request)
    return leases


def _check_put(
    request: LoggedRequest, leases: defaultdict[object, _ObservedLease], log: ChangeLog, times: RevisionTimes
) -> Iterator[str]:
    """Check a put against the change log, and record its key's deletion as the lease's expiry.

    The key must exist as long as the lease. A put with a TTL creates its own lease.
    """
    if not request.ok:
        return
    changes = log.by_key.get(request.params["key"], [])
    put = next((change for change in changes if change.value is not None), None)
    if put is None or put.revision != request.revision:
        yield f"{request.params['key']} was acknowledged at {request.revision}, but found {put}"
        return
    lease = leases[put.lease]
    lease.name = lease.name or f"lease {put.lease}"
    if "lease" not in request.params:
        lease.renew(request)
    elif put.lease != request.params["lease"]:
        yield f"{put} should be attached to lease {request.params['lease']}"
    if len(changes) > 1:
        deleted = changes[1].revision
        lease.expiry_observations.append((times.first_seen(deleted), f"revision {deleted} deleted {put.key}"))


def count(requests: Sequence[LoggedRequest]) -> Counter[str]:
    puts = select_requests(requests, "put")
    return Counter(
        {
            "leases granted": sum(request.ok for request in select_requests(requests, "grant")),
            "leases renewed": sum(request.ok for request in select_requests(requests, "keepalive")),
            "keys with a TTL": sum(request.ok and "lease" not in request.params for request in puts),
        }
    )
