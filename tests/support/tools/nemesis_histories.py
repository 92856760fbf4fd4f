"""Builders of requests and change logs, for testing the nemesis checkers."""

import math
from collections.abc import Sequence
from types import ModuleType
from typing import Any

from raftkv.verify.history import Item, RecordedOutcome
from tools.nemesis.change_log import Change, ChangeLog
from tools.nemesis.final_state import ItemsByKey
from tools.nemesis.request_log import LoggedRequest, RevisionTimes, seen_revisions


def make_request(kind: str, call: float, end: float, **fields: Any) -> LoggedRequest:
    """Build a request, which is successful unless ``fields`` override the outcome."""
    defaults = {"client": "c.1", "outcome": RecordedOutcome.OK, "status": 200}
    return LoggedRequest(kind=kind, call=call, end=end, **{**defaults, **fields})


def make_unknown_request(kind: str, call: float, **fields: Any) -> LoggedRequest:
    """Build a request that received no response."""
    return make_request(kind, call, math.inf, outcome=RecordedOutcome.UNKNOWN, status=0, **fields)


def make_change_log(*changes: tuple[int, str, str | None] | tuple[int, str, str | None, int]) -> ChangeLog:
    """Build a log from (revision, key, value, optional lease), deriving create revisions and versions."""
    complete: list[Change] = []
    for revision, key, value, *lease in changes:
        old = ChangeLog(complete).get_at_revision(key, revision - 1)
        if value is None:
            complete.append(Change(revision, key, None))
        else:
            created, version = (old.create_revision, old.version + 1) if old else (revision, 1)
            complete.append(Change(revision, key, value, created, version, *lease))
    return ChangeLog(complete)


def compute_final_data(log: ChangeLog) -> ItemsByKey:
    """Return the contents of the store after the last change."""
    changes = filter(None, (log.get_at_revision(key, log.last_revision) for key in log.by_key))
    return {
        change.key.encode(): Item(
            (change.value or "").encode(), change.create_revision, change.revision, change.version
        )
        for change in changes
    }


def find_all_violations(workload: ModuleType, requests: Sequence[LoggedRequest], log: ChangeLog) -> list[str]:
    """Run both checks of ``workload``, and return their violations."""
    return [
        *workload.check_responses(requests, compute_final_data(log)),
        *workload.check(requests, log, make_revision_times(*requests)),
    ]


def make_revision_times(*requests: LoggedRequest) -> RevisionTimes:
    return RevisionTimes(seen_revisions([], requests))
