"""Measure how fast the cluster recovers after all faults are repaired: a write, then a linearizable read per
node.

Two limits of ``MAX_RECOVERY_S`` apply. The first node must respond within it after the repair. Every node
must respond within it once its process and those of a majority of each group serve. The time to start
processes is measured separately, since it depends on the machine.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from raftkv.verify.history import Get, History, Put, RecordedOutcome
from tests.support.cluster.connection import Connection, NoResponse, NotSent
from tests.support.cluster.harness import Node
from tools.nemesis.http_client import perform
from tools.nemesis.pause import pause

MAX_RECOVERY_S = 5.0
TIMEOUT_S = 30.0  # for the process, and then for the requests
REQUEST_TIMEOUT_MS = 1_000
POLL_S = 0.02


@dataclass(frozen=True, slots=True)
class Recovery:
    """In seconds. ``cluster_s``: from the repair to the first node's responses. The tuples have a value for
    each node; ``starts_s``: from the repair until its process served.
    """

    cluster_s: float
    starts_s: tuple[float, ...]
    responses_s: tuple[float, ...]
    names: tuple[str, ...]

    @property
    def ok(self) -> bool:
        return max(self.cluster_s, *self.responses_s) <= MAX_RECOVERY_S and max(self.starts_s) < TIMEOUT_S

    def __str__(self) -> str:
        each = zip(self.names, self.starts_s, self.responses_s, strict=True)
        nodes = ", ".join(f"{name} {response:.2f} s (start {start:.2f} s)" for name, start, response in each)
        return f"first {self.cluster_s:.2f} s; {nodes}"


def recovery_of(groups: Sequence[Mapping[str, tuple[float, float]]]) -> Recovery:
    """From the times when each node of each group served and responded, in seconds since the repair."""
    majority_s = max(sorted(group.values())[len(group) // 2][0] for group in groups)
    names = [name for group in groups for name in group]
    served_s, responded_s = zip(*(times for group in groups for times in group.values()), strict=True)
    responses_s = tuple(
        max(0.0, responded - max(served, majority_s))
        for served, responded in zip(served_s, responded_s, strict=True)
    )
    return Recovery(min(responded_s), tuple(served_s), responses_s, tuple(names))


async def measure_recovery(groups: Sequence[Sequence[Node]], history: History) -> Recovery:
    """Call it when all faults are repaired. Adds its operations to ``history``."""
    nodes = [node for group in groups for node in group]
    times = dict(zip(nodes, await asyncio.gather(*(_probe(node, history) for node in nodes)), strict=True))
    return recovery_of([{node.name: times[node] for node in group} for group in groups])


async def _probe(node: Node, history: History) -> tuple[float, float]:
    """Seconds until the node served and until it responded, or until the timeouts."""
    started = time.monotonic()
    connection = Connection(node.host, node.port)
    while time.monotonic() < started + TIMEOUT_S:
        try:
            await connection.request("GET", "/livez", REQUEST_TIMEOUT_MS / 1000, {})
            break
        except (NotSent, NoResponse):
            await pause(POLL_S)
    served = time.monotonic()
    key = b"node/" + node.name.encode()
    for kind in (Put, Get):
        while time.monotonic() < served + TIMEOUT_S:
            action = Get(key) if kind is Get else Put(key, b"%d" % time.monotonic_ns())
            operation = await perform(connection, f"probe-{node.name}", action, REQUEST_TIMEOUT_MS)
            history.append(operation)
            if operation.outcome is RecordedOutcome.OK:
                break
            await pause(POLL_S)
    connection.close()
    return served - started, time.monotonic() - started
