"""Tests for the checkers of the watch and read consistency workloads, and for workload coverage."""

import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

import pytest

from raftkv.verify.history import RecordedOutcome
from tests.support.tools.nemesis_histories import make_change_log, make_request, make_revision_times
from tools.nemesis import read_levels, watchers, workloads
from tools.nemesis.request_log import LoggedRequest

LOG = make_change_log(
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
EMPTY = make_revision_times()


def watch_requests(streams: Sequence[Sequence[Any]]) -> list[LoggedRequest]:
    """Return the requests of a watcher of ``w/``.

    An event is (id, index in the change log) or ("progress", id, revision).
    """
    requests = []
    for number, events in enumerate(streams, 1):
        requests.append(make_request("open", 0, 0, client="watcher.workloads", params={"stream": number}))
        for event in events:
            if event[0] == "progress":
                response = {"event": "progress", "id": event[1], "revision": event[2]}
            else:
                response = change_event(*event)
            requests.append(
                make_request(
                    "event", 0, 0, client="watcher.workloads", params={"stream": number}, response=response
                )
            )
    return requests


def change_event(event_id: str, index: int) -> dict[str, Any]:
    change = LOG.changes[index]
    old = LOG.get_at_revision(change.key, change.revision - 1)
    fields = asdict(change)
    if change.value is None:
        fields = {"revision": change.revision, "key": change.key}
    prev = None if old is None else {"value": old.value, "mod_revision": old.revision}
    return {**fields, "event": "delete" if change.value is None else "put", "id": event_id, "prev": prev}


BEGIN = ("progress", "0", 0)
REVISION_2 = [("2.1", 1), ("2.2", 2), ("2", 3)]
REST = [("4", 4), ("5", 5), ("6", 6)]


@pytest.mark.parametrize(
    "streams",
    [
        [[BEGIN, *REVISION_2, *REST]],
        [[BEGIN, *REVISION_2, ("progress", "3", 3), *REST]],
        [[BEGIN, *REVISION_2[:2]], [("progress", "2.2", 1), *REVISION_2[2:], *REST]],
        [[BEGIN, *REVISION_2], [("progress", "2", 2)], [], [("progress", "2", 2), *REST]],
        [[], [BEGIN], [BEGIN, *REVISION_2, ("progress", "3", 3)], [("progress", "3", 3), *REST]],
    ],
    ids=["one stream", "progress", "resumed within a revision", "resumed twice", "empty stream"],
)
def test_watch_checker_accepts_complete_ordered_events_across_resumes(
    streams: Sequence[Sequence[Any]],
) -> None:
    assert watchers.check(watch_requests(streams), LOG, EMPTY) == []


@pytest.mark.parametrize(
    ("streams", "message"),
    [
        ([[BEGIN, *REVISION_2[:1], *REVISION_2[2:], *REST]], "expected"),  # lost
        ([[BEGIN, *REVISION_2, *REVISION_2[2:], *REST]], "expected"),  # duplicated
        ([[BEGIN, REVISION_2[1], REVISION_2[0], REVISION_2[2], *REST]], "expected"),  # out of order
        (
            [[BEGIN, *REVISION_2], [("progress", "2", 2), REVISION_2[2], *REST]],
            "expected",
        ),  # duplicated after resuming
        ([[BEGIN, *REVISION_2], [("progress", "4", 4), *REST[1:]]], "resumed after 2"),
        ([[BEGIN, *REVISION_2], REST], "resumed after 2"),
        ([[BEGIN, *REVISION_2, *REST[:2]]], "the last event was 5"),
        ([[]], "the last event was 0"),
        ([[BEGIN, *REVISION_2, ("progress", "4", 4), *REST]], "wasn't sent"),
        ([[BEGIN, *REVISION_2, *REST[:2], ("progress", "3", 3), *REST[2:]]], "progress 3 follows 5"),
        ([[BEGIN, ("2.1", 1), ("2.2", 2), ("2.3", 3), *REST]], "has the id 2.3"),
        ([[BEGIN, ("2", 1), *REVISION_2[1:], *REST]], "has the id 2, not 2.1"),
    ],
)
def test_watch_checker_reports_lost_duplicated_or_misordered_events_and_wrong_ids(
    streams: Sequence[Sequence[Any]], message: str
) -> None:
    (violation,) = watchers.check(watch_requests(streams), LOG, EMPTY)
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
    requests = watch_requests([[BEGIN, *REVISION_2, *REST]])
    requests[-2].response.update(change)
    (violation,) = watchers.check(requests, LOG, EMPTY)
    assert message in violation


def test_cross_node_resume_count_ignores_new_and_same_node_watches() -> None:
    nodes = [("n1", None), ("n2", None), ("n2", "5"), ("n3", "5"), ("n3", "6")]
    requests = [
        make_request("open", 0, 0, params={"stream": 1, "node": node, "after": after})
        for node, after in nodes
    ]
    assert watchers.count(requests)["watches resumed on another node"] == 1


# -- levels ------------------------------------------------------------------------------------------------


def read(kind: str, call: float, revision: int, connection: str = "x", **params: Any) -> LoggedRequest:
    params = {"linearizable": kind == "lease", "connection": connection, **params}
    return make_request(kind, call, call + 0.1, params=params, response={"revision": revision})


SEEN = [
    make_request("total", 0.0, 0.5, response={"revision": 5}),
    make_request("total", 0.6, 1.0, response={"revision": 9}),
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
            LoggedRequest(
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
def test_read_checker_accepts_reads_that_meet_their_consistency_level(requests: list[LoggedRequest]) -> None:
    assert read_levels.check(requests, make_change_log(), make_revision_times(*SEEN)) == []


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
    requests: list[LoggedRequest], message: str
) -> None:
    (violation,) = read_levels.check(requests, make_change_log(), make_revision_times(*SEEN))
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
    counts = Counter(dict.fromkeys(workloads.REQUIRED_COVERAGE, 1))
    assert workloads.missing_coverage(counts, is_sharded=True) == []
    assert len(workloads.missing_coverage(counts, is_sharded=False)) == len(workloads.SINGLE_GROUP_COVERAGE)
    counts["locks acquired"] = 0
    (violation,) = workloads.missing_coverage(counts, is_sharded=True)
    assert "locks acquired" in violation
    assert workloads.count([]).keys() >= {*workloads.REQUIRED_COVERAGE, *workloads.SINGLE_GROUP_COVERAGE}
