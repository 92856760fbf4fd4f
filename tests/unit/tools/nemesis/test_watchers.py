"""Tests for the checkers of the watch and read consistency workloads, and for workload coverage."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

import pytest

from raftkv.verify.history import RecordedOutcome
from tests.support.tools.nemesis_histories import change_log, request, revision_times
from tools.nemesis import read_levels, watchers, workloads
from tools.nemesis.request_log import Request

LOG = change_log(
    (1, "a", "1"),
    (2, "w/a", "1"),
    (2, "w/b", "1"),
    (2, "w/c", "1"),
    (4, "w/a", None),
    (5, "w/b", "2", 9),
    (6, "w/last", ""),
    (7, "w/last", ""),
    (8, "w/the-end", ""),
)
EMPTY = revision_times()


def events_of(streams: Sequence[Sequence[Any]]) -> list[Request]:
    """Return the requests of a watcher of ``w/``.

    An event is (id, index in the change log) or ("progress", id, revision).
    """
    requests = []
    for number, events in enumerate(streams, 1):
        requests.append(request("open", 0, 0, client="watcher.workloads", params={"stream": number}))
        for event in events:
            if event[0] == "progress":
                response = {"event": "progress", "id": event[1], "revision": event[2]}
            else:
                response = change_event(*event)
            requests.append(
                request(
                    "event", 0, 0, client="watcher.workloads", params={"stream": number}, response=response
                )
            )
    return requests


def change_event(event_id: str, index: int) -> dict[str, Any]:
    change = LOG.changes[index]
    old = LOG.at(change.key, change.revision - 1)
    fields = asdict(change)
    if change.value is None:
        fields = {"revision": change.revision, "key": change.key}
    prev = None if old is None else {"value": old.value, "mod_revision": old.revision}
    return {**fields, "event": "delete" if change.value is None else "put", "id": event_id, "prev": prev}


BEGIN = ("progress", "0", 0)
TWO = [("2.1", 1), ("2.2", 2), ("2", 3)]
REST = [("4", 4), ("5", 5), ("6", 6)]


@pytest.mark.parametrize(
    "streams",
    [
        [[BEGIN, *TWO, *REST]],
        [[BEGIN, *TWO, ("progress", "3", 3), *REST]],
        [[BEGIN, *TWO[:2]], [("progress", "2.2", 1), *TWO[2:], *REST]],
        [[BEGIN, *TWO], [("progress", "2", 2)], [], [("progress", "2", 2), *REST]],
        [[], [BEGIN], [BEGIN, *TWO, ("progress", "3", 3)], [("progress", "3", 3), *REST]],
    ],
    ids=["one stream", "progress", "resumed within a revision", "resumed twice", "empty stream"],
)
def test_watch_checker_accepts_complete_ordered_events_across_resumes(
    streams: Sequence[Sequence[Any]],
) -> None:
    assert watchers.check(events_of(streams), LOG, EMPTY) == []


@pytest.mark.parametrize(
    ("streams", "message"),
    [
        ([[BEGIN, *TWO[:1], *TWO[2:], *REST]], "expected"),  # lost
        ([[BEGIN, *TWO, *TWO[2:], *REST]], "expected"),  # duplicated
        ([[BEGIN, TWO[1], TWO[0], TWO[2], *REST]], "expected"),  # out of order
        ([[BEGIN, *TWO], [("progress", "2", 2), TWO[2], *REST]], "expected"),  # duplicated after resuming
        ([[BEGIN, *TWO], [("progress", "4", 4), *REST[1:]]], "resumed after 2"),
        ([[BEGIN, *TWO], REST], "resumed after 2"),
        ([[BEGIN, *TWO, *REST[:2]]], "the last event was 5"),
        ([[]], "the last event was 0"),
        ([[BEGIN, *TWO, ("progress", "4", 4), *REST]], "wasn't sent"),
        ([[BEGIN, *TWO, *REST[:2], ("progress", "3", 3), *REST[2:]]], "progress 3 follows 5"),
        ([[BEGIN, ("2.1", 1), ("2.2", 2), ("2.3", 3), *REST]], "has the id 2.3"),
        ([[BEGIN, ("2", 1), *TWO[1:], *REST]], "has the id 2, not 2.1"),
    ],
)
def test_watch_checker_reports_lost_duplicated_or_misordered_events(
    streams: Sequence[Sequence[Any]], message: str
) -> None:
    (violation,) = watchers.check(events_of(streams), LOG, EMPTY)
    assert message in violation


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"value": "3"}, "expected"),
        ({"version": 1}, "expected"),
        ({"lease": 0}, "expected"),
        ({"prev": None}, "previous value"),
        ({"event": "compacted"}, "unexpected event"),
    ],
)
def test_watch_checker_reports_event_that_differs_from_change_log(
    change: dict[str, Any], message: str
) -> None:
    requests = events_of([[BEGIN, *TWO, *REST]])
    requests[-2].response.update(change)
    (violation,) = watchers.check(requests, LOG, EMPTY)
    assert message in violation


def test_cross_node_resume_count_ignores_new_and_same_node_watches() -> None:
    nodes = [("n1", None), ("n2", None), ("n2", "5"), ("n3", "5"), ("n3", "6")]
    requests = [
        request("open", 0, 0, params={"stream": 1, "node": node, "after": after}) for node, after in nodes
    ]
    assert watchers.count(requests)["watches resumed on another node"] == 1


# -- levels ------------------------------------------------------------------------------------------------


def read(kind: str, call: float, revision: int, connection: str = "x", **params: Any) -> Request:
    params = {"linearizable": kind == "lease", "connection": connection, **params}
    return request(kind, call, call + 0.1, params=params, response={"revision": revision})


SEEN = [
    request("total", 0.0, 0.5, response={"revision": 5}),
    request("total", 0.6, 1.0, response={"revision": 9}),
]


@pytest.mark.parametrize(
    "requests",
    [
        [read("lease", 1.1, 9), read("lease", 0.95, 5, "y")],
        [read("bounded", 1.1, 5, max_staleness_ms=200), read("bounded", 1.21, 9, max_staleness_ms=200)],
        [read("stale", 1.1, 0), read("stale", 1.2, 5), read("stale", 1.3, 3, "y")],
        [read("session", 1.1, 7, min_revision=7), read("session", 1.2, 9, linearizable=True, min_revision=7)],
        [read("write", 1.1, 10), read("stale", 1.3, 10)],
        [
            Request(
                "c",
                "lease",
                1.1,
                1.2,
                RecordedOutcome.FAIL,
                params={"connection": "x"},
                response={"revision": None},
            )
        ],
    ],
    ids=["lease", "bounded", "stale", "session", "own write", "failed"],
)
def test_read_checker_accepts_reads_that_meet_their_consistency_level(requests: list[Request]) -> None:
    assert read_levels.check(requests, change_log(), revision_times(*SEEN)) == []


@pytest.mark.parametrize(
    ("requests", "message"),
    [
        ([read("lease", 1.1, 8)], "9 was seen before"),
        ([read("bounded", 1.21, 8, max_staleness_ms=200)], "seen 0.2 s before"),
        ([read("session", 1.1, 6, min_revision=7)], "is its min_revision"),
        ([read("session", 1.1, 8, linearizable=True, min_revision=7)], "9 was seen before"),
        ([read("stale", 1.1, 5), read("stale", 1.3, 4)], "on the same connection"),
        ([read("write", 1.1, 10), read("stale", 1.3, 9)], "on the same connection"),
    ],
)
def test_read_checker_reports_reads_too_stale_for_their_consistency_level(
    requests: list[Request], message: str
) -> None:
    (violation,) = read_levels.check(requests, change_log(), revision_times(*SEEN))
    assert message in violation


def test_random_read_levels_include_lease_bounded_and_session_reads() -> None:
    rng = random.Random(1)
    queries = [read_levels.draw_level(rng).query(7) for _ in range(200)]
    for wanted in (
        {"consistency": "lease"},
        {"max_staleness": "200ms"},
        {},
        {"min_revision": "7"},
        {"consistency": "lease", "min_revision": "7"},
    ):
        assert wanted in queries


def test_missing_coverage_reports_required_cases_that_never_occurred() -> None:
    counts = Counter(dict.fromkeys(workloads.REQUIRED, 1))
    assert workloads.missing_coverage(counts, is_sharded=True) == []
    assert len(workloads.missing_coverage(counts, is_sharded=False)) == len(workloads.REQUIRED_OF_ONE_GROUP)
    counts["locks acquired"] = 0
    (violation,) = workloads.missing_coverage(counts, is_sharded=True)
    assert "locks acquired" in violation
    assert workloads.count([]).keys() >= {*workloads.REQUIRED, *workloads.REQUIRED_OF_ONE_GROUP}
