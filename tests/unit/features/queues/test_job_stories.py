"""Tests for the stories of jobs and the list of finished jobs, which both come from the key history."""

from collections.abc import Iterator
from contextlib import closing
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from raftkv.archive import file, queries, steps
from raftkv.archive.file import ArchiveFile
from raftkv.archive.records import ChangeRecord
from raftkv.features.queues.rest import stories as job_stories
from raftkv.features.queues.stories.story_reader import MAX_STORY_ATTEMPTS, StoryReader
from tests.support.api.accounts import ROOT_TOKEN, bearer
from tests.support.api.history import HistoryStore
from tests.support.api.paused_call import PausedCall
from tests.support.api.queues import RestQueueClient
from tests.support.archive.archived_machine import evict_prefix
from tests.support.virtual_time import MemoryLoop

PREFIX = "queues/{k}/"

single = pytest.mark.parametrize("store", ["single"], indirect=True)
sharded = pytest.mark.parametrize("store", ["sharded"], indirect=True)


@pytest.fixture(params=["single", pytest.param("sharded", marks=pytest.mark.slow)])
def store(request: pytest.FixtureRequest, loop: MemoryLoop, tmp_path: Path) -> Iterator[HistoryStore]:
    with closing(HistoryStore(loop, tmp_path, is_sharded=request.param == "sharded")) as store:
        yield store


@pytest.fixture
def curl(store: HistoryStore) -> RestQueueClient:
    return RestQueueClient(store.nodes[-1], headers=tuple(bearer(ROOT_TOKEN)))


def get_stories(curl: RestQueueClient, job_id: str = "a") -> list[Any]:
    return list(curl.request_ok(f"GET /jobs/{job_id}/stories")["stories"])


def list_finished(store: HistoryStore, **query: Any) -> list[Any]:
    return store.fetch_all("stories", "GET /v1/queues/k/finished", **query)


def summarize(stories: list[Any]) -> list[str]:
    """Return each story as ``OUTCOME: NUMBER RESULT, ...``."""
    return [
        f"{story['outcome']}: " + ", ".join(f"{a['number']} {a['result']}" for a in story["attempts"])
        for story in stories
    ]


def play(curl: RestQueueClient, steps: str) -> None:
    """Apply the named steps to the job ``a``."""
    job: Any = None
    for step in steps.split():
        match step:
            case "put":
                curl.put("a")
            case "replace":
                curl.request_ok("POST /jobs", id="a", value="new", if_duplicate="replace")
            case "take":
                job = curl.take(worker="w", max_attempts=2)
            case "ack" | "release":
                curl.request_ok(f"POST /{step}", receipt=job["receipt"])
            case "crash":
                curl.request_ok("POST /release", receipt=job["receipt"], crashed=True)
            case "fail":
                curl.request_ok("POST /fail", receipt=job["receipt"], delay="0s", max_attempts=2)
            case "expire":
                curl.request_ok(f"DELETE /v1/leases/{job['lease']}")
            case _:
                routes = {
                    "cancel": "DELETE /jobs/a",
                    "clear": "DELETE /jobs",
                    "retry": "POST /jobs/a/retry",
                    "wipe": f"DELETE /v1/kv?prefix={PREFIX}",
                }
                curl.request_ok(routes[step])


def get_archive_file(store: HistoryStore, node_index: int = 0) -> ArchiveFile:
    node = store.nodes[node_index]
    assert node.service.archive is not None
    node.run(node.service.archive.flush())
    return node.service.archive.file


def evict(store: HistoryStore, node_index: int = 0, step_bytes: float = float("inf")) -> None:
    evict_prefix(get_archive_file(store, node_index), b"queues/{", step_bytes)


@pytest.mark.mostly_slow
@single
@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ("", []),
        ("put", ["None: "]),
        ("put take", ["None: 1 running"]),
        ("put take fail take", ["None: 1 failed, 2 running"]),
        ("put take expire", ["None: 1 lease_ended"]),
        ("put take ack", ["done: 1 done"]),
        ("put take cancel", ["cancelled: 1 cancelled"]),
        ("put cancel", ["cancelled: "]),
        ("put take expire clear", ["cancelled: 1 lease_ended"]),
        ("put take release take crash take ack", ["done: 1 released, 1 crashed, 2 done"]),
        ("put take crash take release take ack", ["done: 1 crashed, 2 released, 2 done"]),
        ("put take expire take release take ack", ["done: 1 lease_ended, 2 released, 2 done"]),
        ("put take fail take fail cancel", ["dead: 1 failed, 2 failed"]),
        ("put" + " take expire" * 3 + " take", ["dead: 1 lease_ended, 2 lease_ended, 3 lease_ended"]),
        ("put take fail take fail retry take ack", ["done: 1 done", "dead: 1 failed, 2 failed"]),
        ("put take fail take fail put cancel", ["cancelled: ", "dead: 1 failed, 2 failed"]),
        ("put replace replace take ack", ["done: 1 done", "replaced: ", "replaced: "]),
        ("put take expire replace take", ["None: 1 running", "replaced: 1 lease_ended"]),
        ("put take replace replace ack", ["None: ", "replaced: 1 replaced"]),
        ("put take replace expire take ack", ["done: 1 done", "replaced: 1 replaced"]),
        ("put take replace cancel", ["cancelled: 1 cancelled"]),
        ("put take wipe", ["deleted: 1 deleted"]),
        ("put wipe", ["deleted: "]),
    ],
)
def test_story_and_listing_tell_what_happened(
    store: HistoryStore, curl: RestQueueClient, steps: str, expected: list[str]
) -> None:
    play(curl, steps)
    stories = get_stories(curl)
    assert summarize(stories) == expected
    assert all(story["has_all_attempts"] and story["enqueued"] for story in stories)
    assert list_finished(store) == [story for story in stories if story["outcome"]]


def test_story_has_times_workers_errors_and_value(store: HistoryStore, curl: RestQueueClient) -> None:
    start_ms = store.now_ms

    def seconds(time: str) -> float:
        return datetime.fromisoformat(time).timestamp() - start_ms / 1000

    curl.put("a")
    store.now_ms += 7_000
    first = curl.take(worker="one")
    store.now_ms += 2_000
    curl.request_ok("POST /fail", receipt=first["receipt"], error="refused", traceback="here", delay="0s")
    curl.request_ok(f"DELETE /v1/leases/{first['lease']}")
    store.now_ms += 3_000
    second = curl.take(worker="two")
    store.now_ms += 1_000
    curl.request_ok("POST /ack", receipt=second["receipt"])
    (story,) = get_stories(curl)
    assert (seconds(story["enqueued"]), seconds(story["ended"]), story["value"]) == (0, 13, "v")
    assert [
        (*(seconds(a[name]) for name in ("due", "started", "ended")), a["worker"], a["error"], a["traceback"])
        for a in story["attempts"]
    ] == [(0, 7, 9, "one", "refused", "here"), (9, 12, 13, "two", "", "")]
    assert list_finished(store) == [story]


@single
def test_attempt_is_due_after_its_delay_or_at_an_earlier_retry(
    store: HistoryStore, curl: RestQueueClient
) -> None:
    curl.put("a", delay="1m", priority=5)
    due = curl.request_ok("GET /jobs/a")["time"]
    store.now_ms += 90_000
    curl.request_ok("POST /fail", receipt=curl.take()["receipt"], delay="1h")
    store.now_ms += 5_000
    play(curl, "retry take ack")
    first, second = get_stories(curl)[0]["attempts"]
    assert datetime.fromisoformat(first["due"]) == datetime.fromisoformat(due)
    assert second["due"] == second["started"]


@single
@pytest.mark.slow
@pytest.mark.parametrize("ending", ["release", "expire"])
def test_story_has_only_the_latest_attempts(curl: RestQueueClient, ending: str) -> None:
    curl.put("a")
    for _ in range(MAX_STORY_ATTEMPTS + 5):
        job = curl.take(max_attempts=100)
        if ending == "release":
            curl.request_ok("POST /release", receipt=job["receipt"])
        else:
            curl.request_ok(f"DELETE /v1/leases/{job['lease']}")
    (story,) = get_stories(curl)
    assert (len(story["attempts"]), story["has_all_attempts"]) == (MAX_STORY_ATTEMPTS, False)
    assert (story["attempts"][-1]["number"], story["enqueued"] is None) == (job["attempt"], False)


@single
def test_job_that_ends_during_the_read_does_not_seem_to_lose_its_lease(
    curl: RestQueueClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    curl.put("a")
    job = curl.take()
    # ``PausedCall`` deletes its patch, so it needs a class that inherits the method.
    reader_class = type("PausedReader", (StoryReader,), {})
    monkeypatch.setattr(job_stories, "StoryReader", reader_class)
    with PausedCall(curl.node, reader_class, "_read_stays") as paused:
        request = curl.send("GET /jobs/a/stories")
        paused.wait()
        curl.request_ok("POST /ack", receipt=job["receipt"])
    assert summarize(request.read_response().json["stories"]) == ["None: 1 running"]


@single
@pytest.mark.slow
def test_reads_do_not_grow_with_other_jobs(
    store: HistoryStore, curl: RestQueueClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows: list[object] = []
    decode = queries.verify_and_decode_record

    def count_and_decode(columns: Any) -> ChangeRecord:
        rows.append(columns)
        return decode(columns)

    def count_rows() -> int:
        rows.clear()
        assert summarize(get_stories(curl)) == ["done: 1 done"]
        return len(rows)

    monkeypatch.setattr(file, "verify_and_decode_record", count_and_decode)
    monkeypatch.setattr(queries, "verify_and_decode_record", count_and_decode)
    play(curl, "put take ack")
    alone = count_rows()
    curl.put(*(f"a{number}" for number in range(50)))
    curl.drain()
    assert count_rows() == alone


@pytest.mark.mostly_slow
@single
@pytest.mark.parametrize("sorts_by_key", [True, False])
def test_pages_list_each_job_once_newest_first(
    store: HistoryStore, curl: RestQueueClient, monkeypatch: pytest.MonkeyPatch, sorts_by_key: bool
) -> None:
    if not sorts_by_key:
        monkeypatch.setattr(steps, "STEP_ROWS", 5)
        monkeypatch.setattr(queries, "_MAX_REVERSE_SCAN_ROWS", 4)
    curl.put(*"abcde")
    curl.request_ok("POST /ack", **curl.take_batch(5))
    for number in range(12):
        store.set("other", str(number))
    pages = store.fetch_pages("GET /v1/queues/k/finished", limit=2)
    assert [story["id"] for page in pages for story in page["stories"]] == list("edcba")
    assert bool(pages[0]["stories"]) == sorts_by_key, "a scan stops at its limit"
    assert curl.request_error_code("GET /finished?cursor=x") == "bad_request"


@pytest.mark.parametrize("loss", ["expiry", "eviction"])
def test_lost_history_gives_an_unknown_outcome_or_an_incomplete_story(
    store: HistoryStore, curl: RestQueueClient, loss: str
) -> None:
    assert store.fetch_pages("GET /v1/queues/k/finished")[0]["since"] is None
    curl.put("old", "a")
    curl.request_ok("POST /ack", receipt=curl.take()["receipt"])
    play(curl, "take expire")
    job = curl.take(worker="w")
    if loss == "expiry":
        store.expire()
    else:
        evict(store)
    store.now_ms += 1000
    assert summarize(get_stories(curl, "old") + get_stories(curl)) == ["unknown: ", "None: 2 running"]
    curl.request_ok("POST /ack", receipt=job["receipt"])
    (story,) = get_stories(curl)
    assert summarize([story]) == ["done: 2 done"]
    assert (story["enqueued"], story["has_all_attempts"], story["attempts"][0]["worker"]) == (
        None,
        False,
        "w",
    )
    (page,) = store.fetch_pages("GET /v1/queues/k/finished")
    assert (page["stories"], page["since"] is None) == ([story], False)


@pytest.mark.slow
@single
def test_done_job_never_looks_cancelled_during_eviction(store: HistoryStore, curl: RestQueueClient) -> None:
    play(curl, "put take fail take ack")
    outcomes = set()
    for _ in range(20):
        evict(store, step_bytes=1)
        outcomes |= {story["outcome"] for story in get_stories(curl) + list_finished(store)}
    assert outcomes == {"done", "unknown"}


def test_job_whose_history_expires_during_the_read_has_an_unknown_outcome(
    store: HistoryStore, curl: RestQueueClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    play(curl, "put take ack")
    store.move("g2")
    reader_class = type("PausedReader", (StoryReader,), {})
    monkeypatch.setattr(job_stories, "StoryReader", reader_class)
    with PausedCall(curl.node, reader_class, "_read_removal") as paused:
        request = curl.send("GET /jobs/a/stories")
        paused.wait()
        store.expire()
    assert summarize(request.read_response().json["stories"]) == ["unknown: "]


@pytest.mark.mostly_slow
@single
@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ("put", "take ack", ["None: ", "done: 1 done"]),
        ("put take fail take fail", "retry", ["deleted: ", "dead: 1 failed, 2 failed"]),
        ("put cancel", "put take", ["deleted: 1 unknown", "cancelled: "]),
    ],
)
def test_rollback_adds_and_deletes_jobs(
    store: HistoryStore, curl: RestQueueClient, before: str, after: str, expected: list[str]
) -> None:
    play(curl, before)
    revision = curl.node.store.revision
    play(curl, after)
    assert store.request("POST /v1/rollback", prefix=PREFIX, to=revision).status == 200
    assert summarize(get_stories(curl)) == expected


@pytest.mark.mostly_slow
@single
@pytest.mark.parametrize("purged", ["index", "job", "claim"])
def test_purged_key_makes_outcome_unknown(store: HistoryStore, curl: RestQueueClient, purged: str) -> None:
    curl.put("a")
    job = curl.take()
    curl.request_ok("POST /ack", receipt=job["receipt"])
    keys = {"index": f"{PREFIX}ids/a", "job": job["key"].removesuffix("/claim"), "claim": job["key"]}
    assert store.request("POST /v1/purge", key=keys[purged]).status == 200
    for (story,) in get_stories(curl), list_finished(store):
        assert (story["outcome"], "value" in story) == ("unknown", False)


@sharded
@pytest.mark.slow
def test_story_spans_shard_moves_and_listing_stops_at_the_last(
    store: HistoryStore, curl: RestQueueClient
) -> None:
    curl.put("old", "a")
    curl.request_ok("POST /ack", receipt=curl.take()["receipt"])
    play(curl, "take fail")
    store.move("g2")
    store.now_ms += 1000
    play(curl, "take ack")
    assert summarize(get_stories(curl, "old") + get_stories(curl)) == [
        "done: 1 done",
        "done: 1 failed, 2 done",
    ]
    (page,) = store.fetch_pages("GET /v1/queues/k/finished")
    assert summarize(page["stories"]) == ["done: 2 done"]
    assert (page["stories"][0]["has_all_attempts"], page["since"]) == (False, page["stories"][0]["ended"])


@sharded
@pytest.mark.slow
def test_eviction_in_another_group_hides_no_later_job(store: HistoryStore, curl: RestQueueClient) -> None:
    store.move("g2")
    play(curl, "put take ack")
    for number in range(20):
        store.set("queues/{other}/x", str(number))
    evict(store, node_index=0)
    assert summarize(get_stories(curl)) == ["done: 1 done"]


@single
@pytest.mark.parametrize("path", ["/jobs/a/stories", "/finished"])
def test_node_that_still_fetches_its_history_returns_a_retryable_error(
    store: HistoryStore, curl: RestQueueClient, path: str
) -> None:
    play(curl, "put take ack")
    store.expire()
    archive_file = get_archive_file(store)
    span = archive_file.state.current_span._replace(is_backfill_finished=False)
    archive_file.state = archive_file.state.with_current_span(span)
    assert curl.request_error_code(f"GET {path}") == "timeout"


@pytest.mark.mostly_slow
@single
@pytest.mark.parametrize("name", ["finished", "stories", "jobs"])
def test_queue_and_job_may_be_named_like_these_routes(store: HistoryStore, name: str) -> None:
    curl = RestQueueClient(store.nodes[0], name, tuple(bearer(ROOT_TOKEN)))
    curl.put("finished", "stories")
    assert curl.counts() == {"waiting": 2}
    for job_id in "finished", "stories":
        assert curl.request_ok(f"GET /jobs/{job_id}")["state"] == "waiting"
        assert curl.request_ok(f"DELETE /jobs/{job_id}")["deleted"] == 1
        assert summarize(get_stories(curl, job_id)) == ["cancelled: "]
    assert len(curl.request_ok("GET /finished")["stories"]) == 2
