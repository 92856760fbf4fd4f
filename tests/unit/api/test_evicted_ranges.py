"""A read that meets evicted history accounts for every key that the gap hides, wherever its page begins."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftkv.archive import eviction
from raftkv.database.history.merging import _find_shared_prefix
from tests.support.api.history import HistoryStore
from tests.support.virtual_time import MemoryLoop

KEYS = ("a", "app/{k}/1", "app/{k}/2", "app/{k}/3", "app/{k}/4", "z")


@pytest.fixture(params=["single", "sharded"])
def store(request: pytest.FixtureRequest, loop: MemoryLoop, tmp_path: Path) -> Iterator[HistoryStore]:
    store = HistoryStore(loop, tmp_path, is_sharded=request.param == "sharded")
    yield store
    store.close()


def change_keys(store: HistoryStore, keys: tuple[str, ...] = KEYS) -> str:
    """Write each key twice, and return the time in between."""
    times = [store.set(key, "good") for key in keys]
    for key in keys:
        store.set(key, "bad")
    return times[-1]


def evict(store: HistoryStore, *bounds: tuple[bytes, bytes]) -> None:
    for node in store.nodes:
        archive = node.service.archive
        assert archive is not None
        node.run(archive.flush())
        ranges = [eviction.LowPriorityRange(start, end) for start, end in bounds]
        eviction.evict_low_priority_changes(archive.file, ranges, float("inf"))


def summarize(changes: list[Any]) -> list[tuple[str, str]]:
    return [(change["key"], change["change"]) for change in changes]


@pytest.mark.mostly_slow
@pytest.mark.parametrize("limit", [1, 2, 3, 4])
def test_prefix_that_is_evicted_between_pages_is_reported_as_a_whole(store: HistoryStore, limit: int) -> None:
    good = change_keys(store)
    first = store.request("GET /v1/diff", prefix="", from_=good, limit=limit).json
    assert summarize(first["changes"]) == [(key, "changed") for key in KEYS[:limit]]
    evict(store, (b"app/", b"app0"))

    rest = store.request("GET /v1/diff", prefix="", from_=good, cursor=first["cursor"]).json
    assert summarize(rest["changes"]) == [("app/", "unknown"), ("z", "changed")]
    assert rest["changes"][0]["after"] is None
    rollback = store.request("POST /v1/rollback", prefix="", to=good, cursor=first["cursor"]).json
    assert (rollback["skipped"], rollback["restored"]) == ([{"key": "app/", "reason": "gone"}], 1)


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("query", "reported"),
    [
        ({"start": "app/{k}/2", "end": "b"}, "app/"),
        ({"start": "app/{k}/2", "end": "app/{k}/4"}, "app/{k}/"),
        ({"prefix": "app/{k}/"}, "app/{k}/"),
        ({"key": "app/{k}/2"}, "app/{k}/2"),
    ],
)
def test_range_that_begins_in_an_evicted_prefix(
    store: HistoryStore, query: dict[str, Any], reported: str
) -> None:
    good = change_keys(store)
    evict(store, (b"app/", b"app0"))
    assert summarize(store.fetch_all("changes", "GET /v1/diff", from_=good, **query)) == [
        (reported, "unknown")
    ]


@pytest.mark.mostly_slow
def test_paging_passes_nested_gaps_and_a_gap_within_its_prefix(store: HistoryStore) -> None:
    good = change_keys(store)
    evict(store, (b"app/{k}/3", b"app/{k}/4"), (b"app/{k}/2", b"app/{k}/5"))
    assert summarize(store.fetch_all("changes", "GET /v1/diff", prefix="", from_=good, limit=1)) == [
        *(("a", "changed"), ("app/{k}/1", "changed"), ("app/{k}/", "unknown"), ("z", "changed"))
    ]


def test_gap_that_only_begins_among_bookkeeping_keys_is_gone(store: HistoryStore) -> None:
    good = change_keys(store, ("queues/{k}/1", "settings"))
    evict(store, (b"queues/{k}/1", b"t"))
    skipped = store.fetch_all("skipped", "POST /v1/rollback", prefix="", to=good)
    assert [each["reason"] for each in skipped] == ["gone"]


@pytest.mark.mostly_slow
@pytest.mark.parametrize(("end", "status"), [(b"app/{k}/4", 200), (b"zz", 410)])
def test_folder_stands_only_for_a_gap_within_it(store: HistoryStore, end: bytes, status: int) -> None:
    good = change_keys(store)
    evict(store, (b"app/{k}/2", end))
    assert store.request("GET /v1/kv", prefix="", at=good, delimiter="/").status == status


def test_reverse_cursor_does_not_pass_evicted_keys(loop: MemoryLoop, tmp_path: Path) -> None:
    """The second page comes from a member that still has the history."""
    for name in ("evicted", "complete"):
        (tmp_path / name).mkdir()
    evicted, complete = (
        HistoryStore(loop, tmp_path / name, is_sharded=False) for name in ("evicted", "complete")
    )
    try:
        good, _ = change_keys(evicted), change_keys(complete)
        evict(evicted, (b"app/", b"app0"))
        query: dict[str, Any] = {"prefix": "", "at": good, "reverse": 1}
        first = evicted.request("GET /v1/kv", limit=1, **query).json
        assert evicted.request("GET /v1/kv", cursor=first["cursor"], **query).status == 410
        rest = complete.request("GET /v1/kv", cursor=first["cursor"], **query).json
        assert [item["key"] for item in first["items"] + rest["items"]] == list(reversed(KEYS))
    finally:
        evicted.close()
        complete.close()


@given(st.lists(st.text("/0aéü", min_size=1, max_size=4), min_size=3, max_size=3, unique=True))
@example(["aé", "aéa", "aü"])
def test_shared_prefix_is_text_and_covers_the_range(keys: list[str]) -> None:
    start, inner, end = sorted(keys)
    prefix = _find_shared_prefix(start.encode(), end.encode()).decode()
    assert start.startswith(prefix)
    assert inner.startswith(prefix)
    assert prefix or start[0] != end[0]
