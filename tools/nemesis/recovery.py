"""Recovery time measurement: after all faults are repaired, each node gets a write and a linearizable read.

``MAX_RECOVERY_S`` limits two durations: from the repair until the first node responds, and for each node,
from when both it and a majority of each group are serving until it responds. Process startup time is measured
separately, since it depends on the machine.
"""

import asyncio
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from raftkv.verify.history import Get, History, Put, RecordedOutcome
from tools.harness.cluster import HarnessNode
from tools.harness.connection import NoResponse, RawHttpConnection, RequestNotSent
from tools.nemesis.http_client import perform_action
from tools.nemesis.pause import pause

MAX_RECOVERY_S = 5.0
TIMEOUT_S = 30.0  # for process startup, and again for the requests
REQUEST_TIMEOUT_MS = 1_000
POLL_S = 0.02


@dataclass(frozen=True, slots=True)
class RecoveryTimes:
    """Recovery times in seconds. The tuples have one value per node."""

    # from the repair until the first node responded
    cluster_s: float
    # from the repair until the node's process was serving
    starts_s: tuple[float, ...]
    responses_s: tuple[float, ...]
    names: tuple[str, ...]

    @property
    def ok(self) -> bool:
        return max(self.cluster_s, *self.responses_s) <= MAX_RECOVERY_S and max(self.starts_s) < TIMEOUT_S

    def __str__(self) -> str:
        rows = zip(self.names, self.starts_s, self.responses_s, strict=True)
        nodes = ", ".join(f"{name} {response:.2f} s (start {start:.2f} s)" for name, start, response in rows)
        return f"first {self.cluster_s:.2f} s; {nodes}"


def compute_recovery_times(groups: Sequence[Mapping[str, tuple[float, float]]]) -> RecoveryTimes:
    """Compute recovery times from each node's (serving, responded) times, in seconds since the repair."""
    majority_s = max(sorted(group.values())[len(group) // 2][0] for group in groups)
    names = [name for group in groups for name in group]
    served_s, responded_s = zip(*(times for group in groups for times in group.values()), strict=True)
    responses_s = tuple(
        max(0.0, responded - max(served, majority_s))
        for served, responded in zip(served_s, responded_s, strict=True)
    )
    return RecoveryTimes(min(responded_s), tuple(served_s), responses_s, tuple(names))


async def measure_recovery(groups: Sequence[Sequence[HarnessNode]], history: History) -> RecoveryTimes:
    """Probe all nodes, adding the operations to ``history``. Call this once all faults are repaired."""
    nodes = [node for group in groups for node in group]
    times = dict(zip(nodes, await asyncio.gather(*(_probe(node, history) for node in nodes)), strict=True))
    return compute_recovery_times([{node.name: times[node] for node in group} for group in groups])


async def _probe(node: HarnessNode, history: History) -> tuple[float, float]:
    """Return the seconds until the node was serving and until it responded, capped by the timeouts."""
    started = time.monotonic()
    connection = RawHttpConnection(node.host, node.port)
    while time.monotonic() < started + TIMEOUT_S:
        try:
            await connection.request("GET", "/livez", REQUEST_TIMEOUT_MS / 1000, {})
            break
        except RequestNotSent, NoResponse:
            await pause(POLL_S)
    served = time.monotonic()
    key = b"node/" + node.name.encode()
    for action_type in (Put, Get):
        while time.monotonic() < served + TIMEOUT_S:
            action = Get(key) if action_type is Get else Put(key, b"%d" % time.monotonic_ns())
            operation = await perform_action(connection, f"probe-{node.name}", action, REQUEST_TIMEOUT_MS)
            history.append(operation)
            if operation.outcome is RecordedOutcome.OK:
                break
            await pause(POLL_S)
    connection.close()
    return served - started, time.monotonic() - started
