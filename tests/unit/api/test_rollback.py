"""Tests for rollbacks that are interrupted or run in a full store."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftkv.api.rest import rollback
from raftkv.errors import NoQuorum, QuotaExceeded
from tests.support.api.history import HistoryStore
from tests.support.virtual_time import MemoryLoop


@pytest.fixture(params=["single", pytest.param("sharded", marks=pytest.mark.deep)])
def store(
    request: pytest.FixtureRequest, loop: MemoryLoop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[HistoryStore]:
    """A store whose rollbacks process two keys per page."""
    monkeypatch.setattr(rollback, "_PAGE_KEYS", 2)
    store = HistoryStore(loop, tmp_path, is_sharded=request.param == "sharded")
    yield store
    store.close()


def rollback_skip_reasons(store: HistoryStore, **query: str) -> set[str]:
    return {skipped["reason"] for skipped in store.fetch_all("skipped", "POST /v1/rollback", **query)}


@pytest.mark.parametrize("store", ["single"], indirect=True)
def test_repeating_interrupted_rollback_restores_remaining_keys(
    store: HistoryStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.set("a", "good")
    time = store.set("b", "good")
    store.set("a", "bad")
    store.set("b", "bad")

    # The batch is rejected and split. Its first half is written, and its second half fails.
    errors = iter([QuotaExceeded("full"), None, NoQuorum("no leader")])
    apply = rollback.execute_batch_request

    async def fail_or_apply(*arguments: Any, **options: Any) -> Any:
        if error := next(errors, None):
            raise error
        return await apply(*arguments, **options)

    monkeypatch.setattr(rollback, "execute_batch_request", fail_or_apply)
    preview = store.request("GET /v1/diff", prefix="", from_=time).json
    query = {"prefix": "", "to": preview["from_moment"], "unchanged_since": preview["to_moment"]}
    assert store.request("POST /v1/rollback", **query).json["outcome"] == "unknown"
    assert store.values(prefix="") == {"a": "good", "b": "bad"}
    assert not rollback_skip_reasons(store, **query)
    assert store.values(prefix="") == {"a": "good", "b": "good"}


def limit_free_space(store: HistoryStore, room_bytes: int = 0) -> None:
    for node in store.nodes:
        database = node.service.database
        database.quota.limit_bytes = database.statistics().size_bytes + room_bytes


def test_rollback_in_full_store_uses_space_freed_by_later_pages(store: HistoryStore) -> None:
    for number in range(3):
        time = store.set(f"{{k}}/a{number}", "good" * 20)
    good = store.values(prefix="")
    store.move("g2")
    for number in range(3):
        store.set(f"{{k}}/a{number}", None)
    for number in range(6):
        store.set(f"{{k}}/junk{number}", "x" * 100)
    limit_free_space(store)
    pages = store.fetch_pages("POST /v1/rollback", prefix="", to=time)
    assert [sum(page[name] for page in pages) for name in ("restored", "deleted")] == [3, 6]
    assert store.values(prefix="") == good


@pytest.mark.parametrize(("bad", "room_bytes"), [((110, 100, 120), -50), ((99, 103, 100), 0)])
def test_rollback_in_full_store_succeeds_if_total_size_does_not_grow(
    store: HistoryStore, bad: tuple[int, ...], room_bytes: int
) -> None:
    for number in range(3):
        time = store.set(f"{{k}}/{number}", "g" * 100)
    store.move("g2")
    for number, size in enumerate(bad):
        store.set(f"{{k}}/{number}", "b" * size)
    limit_free_space(store, room_bytes)
    assert not rollback_skip_reasons(store, prefix="", to=time)
    assert set(store.values(prefix="").values()) == {"g" * 100}


def test_rollback_over_quota_is_partially_applied_and_fails_with_unknown_outcome(store: HistoryStore) -> None:
    time = store.set("{k}/a", "good" * 100)
    store.set("{k}/a", None)
    store.set("{k}/b", "junk")
    limit_free_space(store)
    problem = store.request("POST /v1/rollback", prefix="{k}", to=time).json
    assert (problem["code"], problem["outcome"], store.values(prefix="")) == ("quota_exceeded", "unknown", {})


# -- the keys of queues, schedules and the like --------------------------------------------------------------


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    "kind",
    [
        "queues",
        "schedules",
        "barriers",
        "partitions",
        "rate-limiters",
        "apscheduler",
        "celery-beat",
        "django-tasks",
    ],
)
def test_rollback_of_all_keys_skips_bookkeeping_as_its_preview_says(store: HistoryStore, kind: str) -> None:
    done, waiting, plain = f"{kind}/{{k}}/done", f"{kind}/{{k}}/waiting", f"{kind}/settings"
    store.set(done, "Ada")
    good = store.set(plain, "good")
    store.set(done, None)
    store.set(waiting, "Bob")
    store.set(plain, "bad")

    changes = store.fetch_all("changes", "GET /v1/diff", prefix="", from_=good)
    assert [(change["key"], change["reversible"], change.get("reason")) for change in changes] == [
        *((plain, True, None), (done, False, "bookkeeping"), (waiting, False, "bookkeeping"))
    ]
    skipped = store.fetch_all("skipped", "POST /v1/rollback", prefix="", to=good)
    assert skipped == [{"key": key, "reason": "bookkeeping"} for key in (done, waiting)]
    assert store.values(prefix="") == {plain: "good", waiting: "Bob"}


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("keys", "is_named"),
    [
        ({"prefix": "q"}, False),
        ({"prefix": "queues"}, False),
        ({"start": "queues/{k}/"}, False),
        ({"start": "queues/{k}/", "end": "z"}, False),
        ({"start": "a", "end": "queues/{l}"}, False),
        ({"prefix": "queues/"}, True),
        ({"prefix": "queues/{k}/"}, True),
        ({"start": "queues/{a}", "end": "queues/{l}"}, True),
        ({"key": "queues/{k}/job"}, True),
    ],
)
def test_queue_is_rolled_back_only_if_request_names_it(
    store: HistoryStore, keys: dict[str, str], is_named: bool
) -> None:
    good = store.set("queues/{k}/job", "cleared by mistake")
    store.set("queues/{k}/job", None)
    (change,) = store.fetch_all("changes", "GET /v1/diff", from_=good, **keys)
    assert change["reversible"] is is_named
    assert rollback_skip_reasons(store, to=good, **keys) == (set() if is_named else {"bookkeeping"})
    assert bool(store.values(prefix="")) is is_named
