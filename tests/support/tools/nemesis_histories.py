"""Short ways to write requests and change logs in tests of the checkers."""

from __future__ import annotations

import math
from collections.abc import Sequence
from types import ModuleType
from typing import Any

from raftkv.verify.history import Item, RecordedOutcome
from tools.nemesis.change_log import Change, ChangeLog
from tools.nemesis.final_state import Data
from tools.nemesis.request_log import Request, RevisionTimes, seen_revisions


def request(kind: str, call: float, end: float, **fields: Any) -> Request:
    """A successful request, unless ``fields`` say otherwise."""
    defaults = {"client": "c.1", "outcome": RecordedOutcome.OK, "status": 200}
    return Request(kind=kind, call=call, end=end, **{**defaults, **fields})


def unknown(kind: str, call: float, **fields: Any) -> Request:
    """A request without a response."""
    return request(kind, call, math.inf, outcome=RecordedOutcome.UNKNOWN, status=0, **fields)


def change_log(*changes: tuple[int, str, str | None] | tuple[int, str, str | None, int]) -> ChangeLog:
    """From (revision, key, value, optional lease). Create revisions and versions are filled in."""
    complete: list[Change] = []
    for revision, key, value, *lease in changes:
        old = ChangeLog(complete).at(key, revision - 1)
        if value is None:
            complete.append(Change(revision, key, None))
        else:
            created, version = (old.create_revision, old.version + 1) if old else (revision, 1)
            complete.append(Change(revision, key, value, created, version, *lease))
    return ChangeLog(complete)


def final_data(log: ChangeLog) -> Data:
    """The keys after the last change."""
    changes = filter(None, (log.at(key, log.last_revision) for key in log.of_key))
    return {
        each.key.encode(): Item(
            (each.value or "").encode(), each.create_revision, each.revision, each.version
        )
        for each in changes
    }


def all_violations(workload: ModuleType, requests: Sequence[Request], log: ChangeLog) -> list[str]:
    """Of both checks of a workload."""
    return [
        *workload.check_responses(requests, final_data(log)),
        *workload.check(requests, log, revision_times(*requests)),
    ]


def revision_times(*requests: Request) -> RevisionTimes:
    return RevisionTimes(seen_revisions([], requests))
