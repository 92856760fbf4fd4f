"""Tests for the revision of a sharded list: a watch from there gets every later change, or an error."""

from contextlib import closing
from pathlib import Path

from tests.support.api.groups import KEY, GroupPair
from tests.support.api.history import HistoryStore
from tests.support.api.watch_stream import RawWatchStream
from tests.support.virtual_time import MemoryLoop


def advance_home_revision(groups: GroupPair) -> None:
    for _ in range(20):
        groups.request(groups.home, "PUT", "/v1/kv/z", b"")


def test_watch_from_list_revision_gets_change_in_less_busy_group(groups: GroupPair) -> None:
    groups.move("g2")
    advance_home_revision(groups)
    listed = groups.request(groups.home, "GET", "/v1/kv").json["revision"]
    written = groups.request(groups.home, "PUT", f"/v1/kv/{KEY}", b"new").json["revision"]
    assert listed < written
    with closing(RawWatchStream(groups.home, f"?key={KEY}&from={listed + 1}")) as stream:
        assert stream.read_event()["event"] == "progress"
        assert stream.read_event()["value"] == "new"


def test_revision_of_later_page_precedes_changes_to_earlier_pages(groups: GroupPair) -> None:
    for key in "ab":
        groups.request(groups.home, "PUT", f"/v1/kv/{key}", b"old")
    cursor = groups.request(groups.home, "GET", "/v1/kv?limit=1").json["cursor"]
    written = groups.request(groups.home, "PUT", "/v1/kv/a", b"new").json["revision"]
    assert groups.request(groups.home, "GET", f"/v1/kv?cursor={cursor}").json["revision"] < written


def test_historical_list_does_not_report_higher_revision_of_busier_group(
    loop: MemoryLoop, tmp_path: Path
) -> None:
    with closing(HistoryStore(loop, tmp_path, is_sharded=True)) as store:
        groups = store.groups
        assert groups is not None
        groups.move("g2")
        advance_home_revision(groups)
        time = store.set("{k}/a", "old")
        store.now_ms += 1000
        written = groups.request(groups.home, "PUT", "/v1/kv/{k}/a", b"new").json["revision"]
        for _ in store.nodes:
            assert store.request("GET /v1/kv", prefix="{k}/", at=time).json["revision"] < written
        for _ in store.nodes:
            assert store.request("GET /v1/kv", prefix="{k}/", at=written).json["revision"] == written
