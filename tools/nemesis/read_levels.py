"""The consistency level workload, which reads and writes the keys of the single-key workload.

Its operations are also in the history, where the linearizability checker verifies that they returned a state
that existed. This module checks that the state was fresh enough. A read must return at least:

- lease: the highest revision that any client had seen before the read started;
- bounded staleness: the highest revision that any client had seen ``max_staleness`` before that;
- session: ``min_revision``, which is the highest revision that any client of this workload has seen;
- stale: the highest revision read or written on the same connection, and therefore the same node process.
"""

import asyncio
import random
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from raftkv.verify.history import Get, Operation, Put, RecordedOutcome
from tools.nemesis.change_log import ChangeLog
from tools.nemesis.client import NodeSwitchingClient
from tools.nemesis.http_client import perform_action
from tools.nemesis.request_log import LoggedRequest, RequestRecorder, RevisionTimes, select_requests
from tools.nemesis.single_key import draw_key

PAUSE_S = 0.02
MAX_STALENESS_MS = (50, 200, 1_000)
WRITE_TIMEOUT_MS = 1_000
READ_TIMEOUT_MS = 300
# After a failure, the client usually stays on its node: stale reads from a partitioned node are the most
# interesting.
STAY_PROBABILITY = 0.7


@dataclass(frozen=True, slots=True)
class ReadLevel:
    name: str
    stale: bool
    max_staleness_ms: int | None = None
    by_lease: bool = False
    session: bool = False

    def query(self, min_revision: int) -> dict[str, str]:
        """Return the query parameters for a read at this level."""
        return {
            **({"consistency": "lease"} if self.by_lease else {}),
            **({} if self.max_staleness_ms is None else {"max_staleness": f"{self.max_staleness_ms}ms"}),
            **({"min_revision": str(min_revision)} if self.session else {}),
        }


def draw_level(rng: random.Random) -> ReadLevel:
    match rng.randrange(8):
        case 0 | 1:
            return ReadLevel("lease", stale=False, by_lease=True)
        case 2 | 3:
            return ReadLevel("bounded", stale=True, max_staleness_ms=rng.choice(MAX_STALENESS_MS))
        case 4:
            return ReadLevel("stale", stale=True)
        case 5 | 6:
            return ReadLevel("session", stale=True, session=True)
        case _:
            return ReadLevel("session", stale=False, by_lease=rng.random() < 0.5, session=True)


@dataclass(slots=True)
class SharedSession:
    """Session state shared by all clients of this workload."""

    highest_revision: int = 0


class LevelClient(NodeSwitchingClient):
    def __init__(
        self,
        name: str,
        nodes: list[str],
        rng: random.Random,
        record: RequestRecorder,
        *,
        record_operation: Callable[[Operation], None],
        session: SharedSession,
    ) -> None:
        super().__init__(name, nodes, rng)
        self._record = record
        self._record_operation = record_operation
        self._session = session
        self._writes = 0

    async def run(self, stopping: asyncio.Event) -> None:
        while not stopping.is_set():
            key = draw_key(self.rng, time.monotonic())
            if self.rng.random() < 0.15:
                operation = await self._write(key)
            else:
                operation = await self._read(key, draw_level(self.rng))
            self._session.highest_revision = max(self._session.highest_revision, operation.revision or 0)
            failed = operation.outcome is not RecordedOutcome.OK and self.rng.random() >= STAY_PROBABILITY
            await self.pause_between_requests(failed=failed, pause_s=PAUSE_S)
        self.close()

    async def _write(self, key: bytes) -> Operation:
        self._writes += 1
        action = Put(key, f"{self.name}-{self._writes}".encode())
        operation = await perform_action(self.connection(), self.name, action, WRITE_TIMEOUT_MS)
        return self._record_result("write", operation, {})

    async def _read(self, key: bytes, level: ReadLevel) -> Operation:
        min_revision = self._session.highest_revision
        action = Get(key, stale=level.stale)
        query = level.query(min_revision)
        operation = await perform_action(self.connection(), self.name, action, READ_TIMEOUT_MS, query)
        params: dict[str, object] = {"linearizable": not level.stale}
        if level.max_staleness_ms is not None:
            params["max_staleness_ms"] = level.max_staleness_ms
        if level.session:
            params["min_revision"] = min_revision
        return self._record_result(level.name, operation, params)

    def _record_result(self, kind: str, operation: Operation, params: dict[str, object]) -> Operation:
        self._record_operation(operation)
        # A node restart forces a new connection, so the connection number identifies the process.
        params["connection"] = f"connection {self.connection().connect_count} of {self.name} to {self.node}"
        call = operation.call
        end = operation.end
        outcome = operation.outcome
        response = {"revision": operation.revision}
        self._record(LoggedRequest(self.name, kind, call, end, outcome, params=params, response=response))
        return operation


# -- checker -----------------------------------------------------------------------------------------------


def check(requests: Sequence[LoggedRequest], log: ChangeLog, times: RevisionTimes) -> list[str]:
    """Return a violation for each request whose revision is older than its level allows."""
    violations = []
    last: dict[str, int] = {}  # highest revision by connection
    operations = select_requests(requests, "write", "lease", "bounded", "stale", "session")
    for request in sorted(operations, key=lambda request: request.call):
        revision = request.revision
        if revision is None:
            continue
        params = request.params
        required = params.get("min_revision", 0)
        reason = "is its min_revision"
        if params.get("linearizable"):
            seen = times.highest_before(request.call)
            required, reason = (seen, "was seen before") if seen > required else (required, reason)
        if "max_staleness_ms" in params:
            staleness_s = params["max_staleness_ms"] / 1000
            required = times.highest_before(request.call - staleness_s)
            reason = f"was seen {staleness_s:g} s before"
        connection = params["connection"]
        previous = last.get(connection, 0)
        if previous > required:
            required = previous
            reason = f"was seen before on the same connection ({connection})"
        if revision < required:
            violations.append(
                f"{request.kind} request at {request.call:.3f} returned revision {revision},"
                f" but {required} {reason}"
            )
        last[connection] = max(previous, revision)
    return violations


def count(requests: Sequence[LoggedRequest]) -> Counter[str]:
    return Counter(
        {
            f"{kind} reads": sum(
                request.outcome is RecordedOutcome.OK for request in select_requests(requests, kind)
            )
            for kind in ("lease", "bounded", "stale", "session")
        }
    )
