"""Tests for point-in-time reads and rollbacks after clocks are set back, or a group joins or leaves.

Each request must either use the correct state or be rejected.
"""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftkv.archive.reader import ArchiveReader
from raftkv.base.timestamps import format_rfc3339
from raftkv.database.history.reading import HistoryReader
from raftkv.state_machine.commands.commands import Tick, encode
from tests.support.api.accounts import ROOT_TOKEN, bearer
from tests.support.api.client import Connection
from tests.support.api.history import HistoryStore
from tests.support.archive.archived_machine import START_MS
from tests.support.virtual_time import MemoryLoop
from tools.harness.encoded import encode_put


@pytest.fixture(params=["single", "sharded"])
def store(request: pytest.FixtureRequest, loop: MemoryLoop, tmp_path: Path) -> Iterator[HistoryStore]:
    with closing(HistoryStore(loop, tmp_path, is_sharded=request.param == "sharded")) as store:
        yield store


@pytest.fixture
def unjoined(loop: MemoryLoop, tmp_path: Path) -> Iterator[HistoryStore]:
    """Two clusters that have not been joined. Requests go to the home cluster."""
    with closing(HistoryStore(loop, tmp_path, is_sharded=True, is_joined=False)) as store:
        del store.nodes[1]
        yield store


def advance_time(store: HistoryStore, seconds: int) -> None:
    """Advance the wall clocks and the cluster time together, and apply a batch in each group."""
    store.now_ms += seconds * 1000
    for node in store.nodes:
        node.service.time_ms += seconds * 1000
        node.run(node.service.propose(encode(Tick())))


def add_second_group(store: HistoryStore) -> None:
    groups = store.groups
    assert groups is not None
    assert (
        groups.request(groups.home, "POST", "/v1/groups", {"name": "g2", "urls": [groups.other.url]}).status
        == 200
    )
    groups.settle()


@pytest.mark.mostly_slow
@pytest.mark.parametrize("seconds", [3, 20])
def test_rollback_to_relative_time_does_not_go_too_far_back_after_clock_is_set_back(
    store: HistoryStore, seconds: int
) -> None:
    store.move("g2")
    store.set("k", "1")
    advance_time(store, 60)
    store.set("k", "2")
    store.now_ms -= 30_000
    advance_time(store, 1)
    advance_time(store, seconds)
    store.set("k", "mistake")
    assert store.request("POST /v1/rollback", prefix="", to="2s").json["restored"] == 1
    assert store.values() == {"k": "2"}


@pytest.mark.mostly_slow
def test_time_made_ambiguous_by_clock_jump_is_rejected_only_for_affected_keys(store: HistoryStore) -> None:
    store.move("g2")
    store.set("quiet", "1")
    advance_time(store, 60)
    first = store.set("k", "1")
    advance_time(store, 5)
    second = store.set("k", "2")
    pinned = store.request("GET /v1/diff", prefix="", from_=first).json["from_moment"]
    store.now_ms -= 30_000
    for _ in range(4):
        advance_time(store, 20)
    third = store.set("k", "3")
    store.set("quiet", "2")
    rejected = store.request("POST /v1/rollback", prefix="", to=first)
    assert (rejected.status, "set back" in rejected.json["detail"]) == (410, True)
    assert store.values(prefix="quiet", at=first) == {"quiet": "1"}
    assert store.values(at=pinned) == {"k": "1", "quiet": "1"}
    assert store.values(at=third) == {"k": "3", "quiet": "1"}
    assert [version["time"] for version in store.fetch_all("versions", "GET /v1/history", key="k")] == [
        third,
        second,
        first,
    ]


def test_earlier_history_of_joining_cluster_is_not_visible(unjoined: HistoryStore) -> None:
    assert unjoined.groups is not None
    before = unjoined.set("k", "live")
    with Connection(unjoined.groups.other) as trial:
        for method, key in (("PUT", "k"), ("PUT", "trial"), ("DELETE", "k"), ("DELETE", "trial")):
            unjoined.now_ms += 1000
            assert trial.request(method, f"/v1/kv/{key}", bearer(ROOT_TOKEN), b"").status < 300
        foreign = trial.request("GET", "/v1/diff?prefix=&from=1s", bearer(ROOT_TOKEN)).json["to_moment"]
    pinned = unjoined.request("GET /v1/diff", prefix="", from_=before).json["to_moment"]
    add_second_group(unjoined)
    unjoined.move("g2")
    unjoined.set("k", "later")
    for moment in (before, format_rfc3339(START_MS + 3000), pinned):
        assert unjoined.values(at=moment) == {"k": "live"}
    assert unjoined.request("GET /v1/history/deleted", prefix="").json == {
        "keys": [],
        "cursor": None,
        "since": None,
    }
    assert unjoined.request("POST /v1/rollback", prefix="", to=foreign).status == 410
    first = unjoined.fetch_all("versions", "GET /v1/history", key="k")[1]["revision"]
    assert unjoined.request("POST /v1/rollback", key="k", to=first).json["restored"] == 1
    assert unjoined.values() == {"k": "live"}


@pytest.mark.slow
@pytest.mark.parametrize("knows_it", [True, False])
def test_rejoining_group_does_not_bring_back_purged_history(unjoined: HistoryStore, knows_it: bool) -> None:
    groups = unjoined.groups
    assert groups is not None
    add_second_group(unjoined)
    unjoined.move("g2")
    for value in ("hunter2", "hunter3", None):
        unjoined.set("k", value)
    pinned = unjoined.request("GET /v1/diff", prefix="", from_="1s").json["to_moment"]
    unjoined.move("g1")
    unjoined.now_ms += 1000
    if knows_it:
        assert unjoined.request("DELETE /v1/groups/g2").status == 200
        groups.settle()
    else:
        admin = groups.home.service.database.shard_admin
        groups.home.run(admin.change_table(lambda now: now._replace(groups={"g1": now.groups["g1"]}), 1e9))
    assert unjoined.request("POST /v1/purge", key="k").json == {"groups": 1}
    add_second_group(unjoined)
    assert unjoined.fetch_all("versions", "GET /v1/history", key="k") == []
    assert unjoined.request("GET /v1/kv", at=pinned).status == 410
    assert unjoined.request("GET /v1/history/deleted", prefix="").json["since"] is not None
    later = unjoined.set("other", "1")
    revision = unjoined.fetch_all("versions", "GET /v1/history", key="other")[0]["revision"]
    unjoined.set("other", "2")
    assert unjoined.values(at=later) == {"other": "1"}
    assert unjoined.request("POST /v1/rollback", key="other", to=revision).json["restored"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_set_back_before", [True, False])
def test_rollback_to_before_group_removal_gets_410_even_if_clock_is_set_back(
    unjoined: HistoryStore, is_set_back_before: bool
) -> None:
    assert unjoined.groups is not None
    unjoined.set("k", "1")
    pinned = unjoined.request("GET /v1/diff", prefix="", from_="0s").json["to_moment"]
    add_second_group(unjoined)
    unjoined.move("g2")
    unjoined.set("k", "2")
    unjoined.now_ms -= 3_600_000 * is_set_back_before
    assert unjoined.request("DELETE /v1/groups/g2").status == 200
    unjoined.groups.settle()
    unjoined.now_ms -= 3_600_000 * (not is_set_back_before)
    for _ in range(3):
        advance_time(unjoined, 5)
    unjoined.set("k", "mistake")
    assert unjoined.request("POST /v1/rollback", prefix="", to=pinned).status == 410
    assert unjoined.request("POST /v1/rollback", prefix="", to="1m").status == 410
    assert unjoined.request("POST /v1/rollback", prefix="", to="2s").json["restored"] == 1
    assert unjoined.values() == {"k": "2"}


@pytest.mark.mostly_slow
@pytest.mark.parametrize("is_rewind_recorded", [True, False])
def test_former_owners_deletion_is_not_listed_after_group_removal_even_if_clock_is_set_back(
    unjoined: HistoryStore, is_rewind_recorded: bool
) -> None:
    assert unjoined.groups is not None
    add_second_group(unjoined)
    for group in ("g1", "g2"):
        unjoined.move(group)
        unjoined.set("k", group)
        unjoined.set("k", None)
    advance_time(unjoined, 5)
    unjoined.now_ms -= 3_600_000
    for _ in range(3 if is_rewind_recorded else 0):
        advance_time(unjoined, 5)
    assert unjoined.request("DELETE /v1/groups/g2").status == 200
    unjoined.groups.settle()
    assert unjoined.fetch_all("keys", "GET /v1/history/deleted", prefix="") == []

    for _ in range(3):
        advance_time(unjoined, 5)
    unjoined.set("k", "again")
    unjoined.set("k", None)
    assert [row["key"] for row in unjoined.fetch_all("keys", "GET /v1/history/deleted", prefix="")] == ["k"]


def test_read_of_past_gets_410_if_group_is_removed_during_local_read(
    unjoined: HistoryStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert unjoined.groups is not None
    add_second_group(unjoined)
    unjoined.move("g2")
    before = unjoined.set("k", "1")
    unjoined.set("k", "2")
    unjoined.move("g1")
    admin = unjoined.groups.home.service.database.shard_admin
    read_page = HistoryReader.read_page

    async def read_and_remove_group(reader: HistoryReader, *arguments: Any) -> Any:
        monkeypatch.setattr(HistoryReader, "read_page", read_page)
        page = await read_page(reader, *arguments)
        await admin.change_table(lambda table: table._replace(groups={"g1": table.groups["g1"]}), 1e9)
        return page

    monkeypatch.setattr(HistoryReader, "read_page", read_and_remove_group)
    assert unjoined.request("GET /v1/kv", at=before).status == 410


def test_key_that_is_recreated_during_listing_is_not_shown_with_former_owners_deletion(
    unjoined: HistoryStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert unjoined.groups is not None
    add_second_group(unjoined)
    for group in ("g1", "g2"):
        unjoined.move(group)
        unjoined.set("k", group)
        unjoined.set("k", None)
    owner = unjoined.groups.other.service
    read_deletions = ArchiveReader.read_deletions

    async def recreate_and_read(reader: ArchiveReader, *arguments: Any) -> Any:
        if reader is owner.archive.reader:
            await owner.propose(encode_put(b"k", b"again"))
        return await read_deletions(reader, *arguments)

    monkeypatch.setattr(ArchiveReader, "read_deletions", recreate_and_read)
    assert unjoined.fetch_all("keys", "GET /v1/history/deleted", prefix="") == []
