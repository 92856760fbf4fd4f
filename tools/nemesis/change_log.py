"""All changes that the cluster has made, read at the end of a round by watching all keys from revision 1.

The change log must be the same on every node, and match the responses that clients received. Then the
workloads are checked against it.
"""

import asyncio
import json
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import aiohttp

from raftkv.verify.history import Delete, DeleteResult, History, Put, RecordedOutcome, WriteResult
from tools.harness.access import get_auth_headers, get_tls_context
from tools.harness.cluster import HarnessNode
from tools.nemesis.request_log import FIRST_KEY, RevisionTimes

READ_TIMEOUT_S = 60.0
MAX_REPORTED = 5


@dataclass(frozen=True, slots=True)
class Change:
    """A put or deletion of one key. For a deletion, ``value`` is None and the fields after it are 0."""

    revision: int
    key: str
    value: str | None
    create_revision: int = 0
    version: int = 0
    lease: int = 0

    @classmethod
    def from_event(cls, kind: str, data: dict[str, Any]) -> Change:
        """Parse a watch event whose ``kind`` is "put" or "delete"."""
        if kind == "delete":
            return cls(data["revision"], data["key"], None)
        return cls(
            data["revision"],
            data["key"],
            data["value"],
            data["create_revision"],
            data["version"],
            data["lease"] or 0,
        )


class ChangeLog:
    def __init__(self, changes: Sequence[Change]) -> None:
        """Index ``changes``, which must be sorted by revision."""
        self.changes = list(changes)
        self.by_key: defaultdict[str, list[Change]] = defaultdict(list)
        self.by_revision: defaultdict[int, list[Change]] = defaultdict(list)
        for change in changes:
            self.by_key[change.key].append(change)
            self.by_revision[change.revision].append(change)

    @property
    def last_revision(self) -> int:
        return self.changes[-1].revision if self.changes else 0

    def get_at_revision(self, key: str, revision: int) -> Change | None:
        """Return the change that wrote the key's value as of ``revision``, or None if it didn't exist."""
        changes = self.by_key.get(key, [])
        index = bisect_right(changes, revision, key=lambda change: change.revision)
        latest = changes[index - 1] if index else None
        return None if latest is None or latest.value is None else latest

    def workload_revisions(self) -> set[int]:
        """Return the revisions without a single-key operation.

        They belong to the workloads' keys, or to locks, which can't be watched.
        """
        single_key = {change.revision for change in self.changes if change.key < FIRST_KEY}
        return set(range(1, self.last_revision + 1)) - single_key

    def check(self) -> list[str]:
        """Check that revisions are in order and versions are consistent, and return the violations."""
        violations = []
        previous = 0
        for change in self.changes:
            if change.revision < previous:
                violations.append(f"{change} follows revision {previous}")
            previous = change.revision
            old = self.get_at_revision(change.key, change.revision - 1)
            if change.value is None:
                violations += [] if old else [f"{change}: the key didn't exist"]
                continue
            expected = (old.create_revision, old.version + 1) if old else (change.revision, 1)
            if (change.create_revision, change.version) != expected:
                violations.append(f"{change}: create revision and version should be {expected}")
        for revision, changes in self.by_revision.items():
            if len({change.key for change in changes}) < len(changes):
                violations.append(f"revision {revision} changes a key twice")
        return violations


async def read_change_log(node: HarnessNode, last: int) -> ChangeLog:
    """Read the changes up to revision ``last`` from one node. Raise AssertionError if the watch fails."""
    changes: list[Change] = []
    url = f"{node.url}/v1/watch?prefix=&from=1"
    headers = {"Accept": "application/x-ndjson", **get_auth_headers()}
    timeout = aiohttp.ClientTimeout(READ_TIMEOUT_S)
    try:
        async with (
            aiohttp.ClientSession() as session,
            session.get(url, headers=headers, timeout=timeout, ssl=get_tls_context() or True) as response,
        ):
            assert response.status == 200, f"Can't watch {node.name}: {response.status}"
            async for line in response.content:
                event = json.loads(line)
                if event["event"] in ("put", "delete"):
                    changes.append(Change.from_event(event["event"], event))
                    if event["id"] == str(last):
                        return ChangeLog(changes)
                else:
                    assert event["event"] == "progress" and "end" not in event, (  # noqa: PT018
                        f"Watch of {node.name} ended early: {event}"
                    )
    except (aiohttp.ClientError, TimeoutError) as error:
        raise AssertionError(f"Can't watch {node.name}: {error!r}") from error
    raise AssertionError(f"Watch of {node.name} ended before revision {last}")


async def read_change_logs(nodes: Sequence[HarnessNode], last: int) -> tuple[ChangeLog, list[str]]:
    """Return the first node's log, and as violations its inconsistencies and differences from other nodes."""
    first, *others = await asyncio.gather(*(read_change_log(node, last) for node in nodes))
    violations = first.check()[:MAX_REPORTED]
    for node, other in zip(nodes[1:], others, strict=True):
        if other.changes != first.changes:
            differences = (
                pair for pair in zip(other.changes, first.changes, strict=False) if pair[0] != pair[1]
            )
            actual, expected = next(differences, (len(other.changes), len(first.changes)))
            violations.append(f"{node.name} has {actual} in its history, {nodes[0].name} has {expected}")
    return first, violations


def check_history(log: ChangeLog, history: History, times: RevisionTimes) -> list[str]:
    """Compare the log with the single-key operations, and return the violations.

    Every acknowledged write must be in the log at its revision, and every change must come from a request. No
    client may see a revision before its write was requested.
    """
    acknowledged: set[int] = set()
    unknown: set[tuple[str, str | None]] = set()
    violations: list[str] = []
    for operation in history:
        action = operation.action
        revision = operation.revision
        if not isinstance(action, Put | Delete):
            continue
        value = action.value.decode() if isinstance(action, Put) else None
        key = action.key.decode()
        if operation.outcome is RecordedOutcome.UNKNOWN:
            unknown.add((key, value))
        if not operation.has_changed_store or revision is None:
            continue
        acknowledged.add(revision)
        changes = log.by_revision.get(revision, [])
        if [(change.key, change.value) for change in changes] != [(key, value)] or not _has_same_version(
            operation.result, changes
        ):
            violations.append(f"acknowledged {Change(revision, key, value)}, but found {changes}")
        if times.first_seen(revision) < operation.call:
            violations.append(f"revision {revision} was seen before {action} was requested")
    for change in log.changes:
        if (
            change.key < FIRST_KEY
            and change.revision not in acknowledged
            and (change.key, change.value) not in unknown
        ):
            violations.append(f"{change} was never requested")
    return violations[:MAX_REPORTED]


def _has_same_version(result: Any, changes: Iterable[Change]) -> bool:
    return isinstance(result, DeleteResult) or all(
        isinstance(result, WriteResult) and result.version in (None, change.version) for change in changes
    )
