"""Checks at the end of a round, when all faults are repaired.

All nodes must agree on the members and have the same data, and every acknowledged write must be in it. The
listings are also part of the history, which the linearizability checker compares with all writes.
"""

import asyncio
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from raftkv.verify.history import (
    DeleteResult,
    History,
    Item,
    List,
    ListResult,
    Operation,
    Put,
    RecordedOutcome,
    WriteResult,
)
from tools.harness.cluster import HarnessNode, ProcessCluster
from tools.harness.connection import RawHttpConnection
from tools.harness.waiting import until
from tools.nemesis.http_client import perform_action
from tools.nemesis.membership import fetch_voters
from tools.nemesis.request_log import FIRST_KEY

SETTLE_DEADLINE_S = 20.0
PAGE_KEYS = 500
TIMEOUT_MS = 10_000
MAX_REPORTED = 5

ItemsByKey = Mapping[bytes, Item]


@dataclass(frozen=True, slots=True)
class NodeState:
    """(revision, data) of a node, from a stale and a linearizable listing."""

    stale: tuple[int, ItemsByKey]
    linearizable: tuple[int, ItemsByKey]


async def read_final_state(groups: Sequence[ProcessCluster]) -> tuple[ItemsByKey, History, list[str]]:
    """Wait until the nodes of each group have applied the same entries, then read and compare their data.

    Returns:
        The data, the operations that read it, and the violations. The data is empty if the nodes don't
        converge.
    """
    nodes = [node for group in groups for node in group.nodes]
    try:
        for group in groups:
            await _wait_until_converged(group)
        async with asyncio.timeout(SETTLE_DEADLINE_S):
            states, operations = await _read_states(nodes)
    except (AssertionError, TimeoutError) as error:
        statuses = {node.name: await groups[0].status(node) for node in nodes}
        return {}, [], [f"The nodes don't converge: {error}; {statuses}"]
    if len(groups) > 1:  # each group has its own revisions
        states = {
            name: NodeState((0, state.stale[1]), (0, state.linearizable[1])) for name, state in states.items()
        }
    violations = [violation for group in groups for violation in await check_members(group)]
    return states[nodes[0].name].linearizable[1], operations, [*violations, *compare_states(states)]


async def _wait_until_converged(cluster: ProcessCluster) -> None:
    """Wait until all nodes have applied the same entries. Raise AssertionError on timeout."""

    async def has_converged() -> bool:
        statuses = [await cluster.status(node) for node in cluster.nodes]
        names = ("last_applied", "commit_index", "last_index")
        return len(
            {tuple(status[name] for name in names) if status else None for status in statuses}
        ) == 1 and all(statuses)

    await until(has_converged, "all nodes have applied the same entries", SETTLE_DEADLINE_S)


async def check_members(cluster: ProcessCluster) -> list[str]:
    """Check that every node reports exactly the cluster's nodes as voters, and return the violations."""
    expected = sorted(node.name for node in cluster.nodes)
    voters_by_node = {node.name: await fetch_voters(cluster, node) for node in cluster.nodes}
    return [
        f"{name} has the members {members}, not {expected}"
        for name, members in voters_by_node.items()
        if members != expected
    ]


async def _read_states(nodes: Sequence[HarnessNode]) -> tuple[dict[str, NodeState], History]:
    history: History = []
    states: dict[str, NodeState] = {}
    for node in nodes:
        stale = await _list_all(node, history, stale=True)
        states[node.name] = NodeState(stale, await _list_all(node, history, stale=False))
    return states, history


async def _list_all(node: HarnessNode, history: History, *, stale: bool) -> tuple[int, ItemsByKey]:
    """List all keys on ``node``, and return the revision and the data.

    Listings of the single-key workload's keys are appended to ``history``.

    Raises:
        AssertionError: A listing failed.
    """
    connection = RawHttpConnection(node.host, node.port)
    items: dict[bytes, Item] = {}
    revision = 0
    for first, end in ((b"", FIRST_KEY.encode()), (FIRST_KEY.encode(), None)):
        start = first
        more = True
        while more:
            action = List(start, end, PAGE_KEYS, stale=stale)
            operation = await perform_action(connection, f"final-{node.name}", action, TIMEOUT_MS)
            if end is not None:
                history.append(operation)
            result = operation.result
            assert isinstance(result, ListResult), f"{node.name} can't list its keys: {operation.outcome}"
            items.update(result.items)
            more = bool(result.more)
            revision = result.revision or 0
            start = max(items, default=b"") + b"\0"
    connection.close()
    return revision, items


def compare_states(states: Mapping[str, NodeState]) -> list[str]:
    """Return a violation for each listing that differs from the first node's stale listing."""
    violations = []
    (first, reference), *_ = states.items()
    expected_revision, expected = reference.stale
    for name, state in states.items():
        for level, listing in (("stale", state.stale), ("linearizable", state.linearizable)):
            if listing == reference.stale:
                continue
            revision, data = listing
            keys = sorted(key for key in data.keys() | expected.keys() if data.get(key) != expected.get(key))
            differences = [f"{key!r}: {data.get(key)} not {expected.get(key)}" for key in keys[:MAX_REPORTED]]
            violations.append(
                f"{name}'s {level} data at revision {revision} differs from {first}'s at {expected_revision}"
                f" in {len(keys)} keys: {'; '.join(differences)}"
            )
    return violations


def find_lost_writes(history: History, data: ItemsByKey) -> list[str]:
    """Return a violation for each key whose last acknowledged write is missing from ``data``.

    A later write with an unknown outcome may have overwritten it, which is not a violation.
    """
    last_writes: dict[bytes, tuple[int, Operation]] = {}
    unknown_counts: defaultdict[bytes, int] = defaultdict(int)
    for operation in history:
        key = operation.key
        if key is None or operation.is_read_only:
            continue
        if operation.outcome is RecordedOutcome.UNKNOWN:
            unknown_counts[key] += 1
        revision = operation.revision
        if operation.has_changed_store and revision is not None and revision > last_writes.get(key, (0,))[0]:
            last_writes[key] = (revision, operation)
    violations = []
    for key, (revision, operation) in sorted(last_writes.items()):
        item = data.get(key)
        overwritten = unknown_counts[key] and (item is None or (item.mod_revision or 0) > revision)
        if not _matches_write(item, revision, operation) and not overwritten:
            violations.append(
                f"{key!r}: acknowledged {operation.action} at revision {revision}, but found {item}"
            )
    return violations


def _matches_write(item: Item | None, revision: int, operation: Operation) -> bool:
    if isinstance(operation.result, DeleteResult):
        return item is None
    assert isinstance(operation.action, Put)
    assert isinstance(operation.result, WriteResult)
    return item is not None and (item.mod_revision, item.value, item.version) == (
        revision,
        operation.action.value,
        operation.result.version,
    )
