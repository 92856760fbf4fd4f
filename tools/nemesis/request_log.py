"""The log of requests and responses for workloads that go beyond single keys.

It has its own format, because a linearizability history (``raftkv.verify.history``) holds only single-key
operations. Both use times from ``time.monotonic``.
"""

import json
import math
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from raftkv.verify.history import Operation, RecordedOutcome

PREFIX = "w/"  # prefix of these workloads' keys, except the Python client's keys for partitions
FIRST_KEY = "partitions/"  # keys of single-key operations sort before it, and all others after it


@dataclass(frozen=True, slots=True)
class LoggedRequest:
    """A logged request. ``params`` holds details for the checker, and ``response`` is the JSON body."""

    client: str
    kind: str
    call: float
    end: float  # infinity if the outcome is unknown
    outcome: RecordedOutcome
    status: int = 0  # HTTP status; 0 if there was no response
    params: dict[str, Any] = field(default_factory=dict)
    response: dict[str, Any] = field(default_factory=dict)

    @property
    def ok(self) -> bool:
        """Whether the request got a successful response."""
        return self.outcome is RecordedOutcome.OK and self.status < 300

    @property
    def revision(self) -> int | None:
        """The store's revision in the response, if any."""
        return self.response.get("revision") if self.outcome is RecordedOutcome.OK else None

    @property
    def error_code(self) -> str:
        return str(self.response.get("code", ""))


RequestRecorder = Callable[[LoggedRequest], None]


def to_json(request: LoggedRequest) -> str:
    """Serialize the request as a JSON line, including the newline."""
    return json.dumps(asdict(request)) + "\n"


def read_requests(path: Path) -> list[LoggedRequest]:
    with path.open(encoding="utf-8") as lines:
        documents = (json.loads(line) for line in lines)
        return [
            LoggedRequest(**{**fields, "outcome": RecordedOutcome(fields["outcome"])}) for fields in documents
        ]


def select_requests(requests: Sequence[LoggedRequest], *kinds: str) -> list[LoggedRequest]:
    return [request for request in requests if request.kind in kinds]


class RevisionTimes:
    """An index of when clients first saw each revision."""

    def __init__(self, seen: Iterable[tuple[float, int]]) -> None:
        """Build the index from (response time, revision) pairs."""
        self._times: list[float] = [-math.inf]
        self._highest: list[int] = [0]
        for time, revision in sorted(seen):
            if revision > self._highest[-1]:
                self._times.append(time)
                self._highest.append(revision)

    def highest_before(self, time: float) -> int:
        """Return the highest revision that any client had seen before ``time``."""
        return self._highest[max(0, bisect_left(self._times, time) - 1)]

    def first_seen(self, revision: int) -> float:
        """Return when a client first saw ``revision`` or a later one, or infinity if none did."""
        index = bisect_left(self._highest, revision)
        return self._times[index] if index < len(self._times) else math.inf


def seen_revisions(
    operations: Iterable[Operation], requests: Iterable[LoggedRequest]
) -> Iterator[tuple[float, int]]:
    """Yield (response time, revision) pairs for ``RevisionTimes``."""
    for operation in operations:
        if operation.outcome is RecordedOutcome.OK and operation.revision is not None:
            yield operation.end, operation.revision
    for request in requests:
        if request.revision is not None:
            yield request.end, request.revision
