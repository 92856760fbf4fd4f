"""Tests for historical reads and rollbacks after archive eviction: each is correct or reports the gap."""

import re
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import product
from pathlib import Path
from random import Random

import msgspec
import pytest

from raftkv.api.http.cursors import PageCursor
from raftkv.api.rest import rollback
from raftkv.archive import range_gaps
from raftkv.database.history.point_in_time import PointInTime
from raftkv.database.history.reading import KeyChangesQuery, KeyStatesPageQuery
from tests.support.api.accounts import create_accounts
from tests.support.api.client import Reply
from tests.support.api.history import HistoryStore
from tests.support.archive.archived_machine import evict_prefix
from tests.support.scale import sample_cases
from tests.support.virtual_time import MemoryLoop
from tools.harness.api_limits import LIMITS

JOBS_PREFIX = "queues/{"
State = dict[str, tuple[str, bool]]  # the value, and whether the key has a lease


@pytest.fixture(params=["single", "sharded"])
def store(request: pytest.FixtureRequest, loop: MemoryLoop, tmp_path: Path) -> Iterator[HistoryStore]:
    store = HistoryStore(loop, tmp_path, is_sharded=request.param == "sharded")
    yield store
    store.close()


def evict_history(store: HistoryStore, step_bytes: float = float("inf")) -> None:
    for node in store.nodes:
        archive = node.service.archive
        assert archive is not None
        node.run(archive.flush())
        evict_prefix(archive.file, JOBS_PREFIX.encode(), step_bytes)


def skipped_by_rollback(store: HistoryStore, **query: str) -> dict[str, str]:
    return {
        skipped["key"]: skipped["reason"]
        for skipped in store.fetch_all("skipped", "POST /v1/rollback", **query)
    }


@pytest.mark.slow
def test_rollback_reports_prefix_with_evicted_history_and_restores_other_keys(store: HistoryStore) -> None:
    for key in ("config", "queues/{k}/done", "z"):
        good = store.set(key, "good")
    for key in ("config", "queues/{k}/1", "queues/{k}/2", "z"):
        store.set(key, "bad")
    store.set("queues/{k}/done", None)
    last = store.set("session", "ada", ttl="1h")
    evict_history(store)
    store.set("queues/{k}/3", "later")

    changes = store.fetch_all("changes", "GET /v1/diff", prefix="", from_=good, limit=1)
    assert [(change["key"], change["change"]) for change in changes] == [
        *(("config", "changed"), (JOBS_PREFIX, "unknown"), ("session", "unknown"), ("z", "changed"))
    ]
    for reverse in (0, 1):
        assert store.request("GET /v1/kv", prefix="queues/", at=good, reverse=reverse).status == 410
    assert store.request("GET /v1/kv/queues/{k}/done", at=good).status == 410
    assert len(store.values(prefix="queues/", at=last)) == 2
    assert store.request("GET /v1/history", key="queues/{k}/done").json["removed"] == "thinned"
    assert store.request("GET /v1/history/deleted", prefix="queues/").json["since"] > good

    assert skipped_by_rollback(store, prefix="queues/{k}/", to=good) == {"queues/{k}/": "gone"}
    assert skipped_by_rollback(store, prefix="", to=good) == {JOBS_PREFIX: "bookkeeping", "session": "leased"}
    assert store.values() == {
        **{"config": "good", "queues/{k}/1": "bad", "queues/{k}/2": "bad", "queues/{k}/3": "later"},
        **{"session": "ada", "z": "good"},
    }


@pytest.mark.parametrize("store", ["single"], indirect=True)
def test_keys_whose_history_is_evicted_during_rollback_are_skipped_as_gone(
    store: HistoryStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = ["queues/{k}/1", "queues/{k}/2"]
    archive = store.nodes[0].service.archive
    good = store.set("config", "good")
    for key in keys:
        store.set(key, "bad")

    async def fail_conditions(_: object, transactions: Sequence[object]) -> list[bool]:
        assert archive is not None
        evict_prefix(archive.file, JOBS_PREFIX.encode(), float("inf"))
        return [False] * len(transactions)

    monkeypatch.setattr(rollback._RollbackExecutor, "_apply_transactions", fail_conditions)
    assert skipped_by_rollback(store, prefix="queues/", to=good) == dict.fromkeys(keys, "gone")


@pytest.mark.slow
@pytest.mark.parametrize("foreign", [("a", "z"), ("a", "other/"), ("other/", "z")])
def test_history_gaps_do_not_leak_key_names_outside_user_permissions(
    store: HistoryStore, monkeypatch: pytest.MonkeyPatch, foreign: tuple[str, str]
) -> None:
    """The user may only use ``other/*``. One gap reaches into that prefix, or spans it."""
    monkeypatch.setattr(range_gaps, "_MAX_LEASED_GAPS", 1)
    user = create_accounts(store.nodes[0]).headers["elsewhere"]
    good = store.set("other/{k}", "good")
    points_in_time = (PointInTime(store.now_ms),)
    for key in foreign:
        store.set(key if key == "other/" else f"{key}/secret", "session", ttl="1h")
    store.set("other/{k}", "bad")
    evict_history(store)

    # Let the other group receive the accounts. Only the first node, which has all keys, is queried.
    if store.groups is not None:
        store.groups.settle()
    del store.nodes[1:]
    request_as_user = partial(store.request, headers=user)
    replies: list[Reply] = []
    for query in (
        *(KeyStatesPageQuery(b"other/", b"other0", points, 1) for points in (points_in_time, ())),
        KeyStatesPageQuery(b"other/", b"other0", points_in_time, 9, reverse=True),
        KeyStatesPageQuery(b"other/", b"other0", points_in_time, 9, changed_only=True),
        KeyChangesQuery(b"other/{k}", None, 2),
    ):
        replies.append(request_as_user("POST /v1/history/part", msgspec.msgpack.encode(query)))
    assert {reply.status for reply in replies} == {200}

    # A cursor can be forged, and may point anywhere.
    for bound, reverse in product((None, b"", b"a", b"zz"), (False, True)):
        dated, undated, twice = (
            None if bound is None else PageCursor(bound, reverse, 0, points).encode()
            for points in (points_in_time, (), points_in_time * 2)
        )
        replies += [
            request_as_user("GET /v1/kv", prefix="other/", at=good, reverse=int(reverse), cursor=dated),
            request_as_user("GET /v1/history/deleted", prefix="other/", limit=1, cursor=undated),
            request_as_user("GET /v1/diff", prefix="other/", from_=good, limit=1, cursor=twice),
            request_as_user("POST /v1/rollback", prefix="other/", to=good, cursor=twice),
        ]
    replies += [
        request_as_user("GET /v1/kv", prefix="other/", revision=1),
        request_as_user("GET /v1/kv/other/absent", at=good),
        request_as_user("GET /v1/history", key="other/{k}"),
    ]
    assert {200, 410} <= {reply.status for reply in replies} <= {200, 400, 403, 404, 410}
    for reply in replies:
        assert b"secret" not in reply.body
        for cursor in re.findall(rb'"cursor": ?"(.*?)"', reply.body):
            assert b"secret" not in PageCursor.parse(cursor, LIMITS).boundary_key


@pytest.mark.slow
@pytest.mark.parametrize("seed", sample_cases(range(6), 6))
def test_reads_and_rollback_after_history_eviction_match_model_or_report_missing_history(
    store: HistoryStore, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(range_gaps, "_MAX_LEASED_GAPS", 1 + seed % 2)
    rng = Random(seed)
    keys = ["a", "b", "c", "queues/{k}/1", "{k}/a", "{k}/b"]
    states: dict[str, State] = {}
    times: dict[str, list[str]] = {key: [] for key in keys}
    state: State = {}
    for number in range(30):
        key = rng.choice(keys)
        is_leased = rng.random() < 0.5
        value = None if key in state and rng.random() < 0.5 else str(number)
        time = store.set(key, value, ttl="1h" if value and is_leased else None)
        state = {other_key: entry for other_key, entry in state.items() if other_key != key}
        states[time] = state = state | ({key: (value, is_leased)} if value else {})
        times[key].insert(0, time)
        if number == 14:
            store.move("g2")
    evict_history(store, rng.choice((300, 1000, 9000)))

    for time, past_state in rng.sample(list(states.items()), 3):
        for key in keys:
            read = store.request(f"GET /v1/kv/{key}", at=time)
            if read.status != 410:
                assert (read.body.decode() if read.status == 200 else None) == past_state.get(key, [None])[0]
            else:
                assert key.startswith(JOBS_PREFIX) or key not in past_state or past_state[key][1]
        if (listed := store.request("GET /v1/kv", at=time)).status != 410:
            assert [item["key"] for item in listed.json["items"]] == sorted(past_state)
    for key in keys:
        versions = store.fetch_all("versions", "GET /v1/history", key=key)
        assert all(
            version["time"] in (time, None) for version, time in zip(versions, times[key], strict=False)
        )
    for deletion in store.fetch_all("keys", "GET /v1/history/deleted", prefix=""):
        assert deletion["time"] == times[deletion["key"]][0]

    time, past_state = rng.choice(list(states.items()))
    gone = [key for key, why in skipped_by_rollback(store, prefix="", to=time).items() if why == "gone"]
    now = store.values()
    for key in keys:
        is_skipped = key in gone or key.startswith(JOBS_PREFIX)
        is_unchanged = is_skipped or any(
            snapshot[key][1] for snapshot in (past_state, state) if key in snapshot
        )
        assert now.get(key) == (state if is_unchanged else past_state).get(key, [None])[0]
