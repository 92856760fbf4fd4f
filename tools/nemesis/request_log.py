"""The requests of workloads that go beyond single keys, and their results.

They have their own format, because the operations of a linearizability history (``raftkv.verify.history``)
are only those on single keys. Times are from ``time.monotonic``, as there.
"""

from __future__ import annotations

import json
import math
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from raftkv.verify.history import Operation, RecordedOutcome

PREFIX = "w/"  # of the keys of these workloads, except those that the Python client writes for partitions
FIRST_KEY = "partitions/"  # keys of single-key operations sort before it, and all others after it


@dataclass(frozen=True, slots=True)
class Request:
    """``params``: what the checker must know of the request. ``response``: its JSON document."""

    client: str
    kind: str
    call: float
    end: float  # infinity if the outcome is unknown
    outcome: RecordedOutcome
    status: int = 0  # of HTTP; 0: no response
    params: dict[str, Any] = field(default_factory=dict)
    response: dict[str, Any] = field(default_factory=dict)

    @property
    def ok(self) -> bool:
        """It has a response other than an error."""
        return self.outcome is RecordedOutcome.OK and self.status < 300

    @property
    def revision(self) -> int | None:
        """The store's revision in the response, if any."""
        return self.response.get("revision") if self.outcome is RecordedOutcome.OK else None

    @property
    def error_code(self) -> str:
        return str(self.response.get("code", ""))


Recorder = Callable[[Request], None]


def to_json(request: Request) -> str:
    """A line, with newline."""
    return json.dumps(asdict(request)) + "\n"


def read_requests(path: Path) -> list[Request]:
    with path.open(encoding="utf-8") as lines:
        documents = (json.loads(line) for line in lines)
        return [Request(**{**each, "outcome": RecordedOutcome(each["outcome"])}) for each in documents]


def select(requests: Sequence[Request], *kinds: str) -> list[Request]:
    return [request for request in requests if request.kind in kinds]


class RevisionTimes:
    """When clients first saw each revision."""

    def __init__(self, seen: Iterable[tuple[float, int]]) -> None:
        """``seen``: (time of a response, revision in it)."""
        self._times: list[float] = [-math.inf]
        self._highest: list[int] = [0]
        for time, revision in sorted(seen):
            if revision > self._highest[-1]:
                self._times.append(time)
                self._highest.append(revision)

    def highest_before(self, time: float) -> int:
        """The highest revision that any client had seen before ``time``."""
        return self._highest[max(0, bisect_left(self._times, time) - 1)]

    def first_seen(self, revision: int) -> float:
        """When a client first saw ``revision`` or a later one. Infinity: never."""
        index = bisect_left(self._highest, revision)
        return self._times[index] if index < len(self._times) else math.inf


def seen_revisions(
    operations: Iterable[Operation], requests: Iterable[Request]
) -> Iterator[tuple[float, int]]:
    """For ``RevisionTimes``."""
    for operation in operations:
        if operation.outcome is RecordedOutcome.OK and operation.revision is not None:
            yield operation.end, operation.revision
    for request in requests:
        if request.revision is not None:
            yield request.end, request.revision
