"""Rollbacks of states of Terraform, which span several keys, and rollbacks in a full store."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftkv.api.rest import rollback
from raftkv.base.moments import as_text
from raftkv.database import terraform
from raftkv.errors import NoQuorum
from tests.support.api.accounts import ROOT_TOKEN, bearer
from tests.support.api.history import Store
from tests.support.virtual_time import MemoryLoop

STATE, PREFIX = "/v1/terraform/k", "terraform/{k}/"
KEY, PARTS = f"{PREFIX}state", f"{PREFIX}parts/"
GOOD, BAD, SMALL, LATER = "g" * 2500, "b" * 3500, "small", "l" * 1500
LOCK = b'{"ID": "1"}'

single = pytest.mark.parametrize("store", ["single"], indirect=True)


@pytest.fixture(params=["single", pytest.param("sharded", marks=pytest.mark.deep)])
def store(
    request: pytest.FixtureRequest, loop: MemoryLoop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Store]:
    """A part has 1,000 bytes. A page has two keys, and a transaction at most two parts."""
    monkeypatch.setattr(terraform, "PART_BYTES", 1000)
    monkeypatch.setattr(rollback, "_PAGE_KEYS", 2)
    monkeypatch.setattr(rollback, "_PAGE_BYTES", 2000)
    store = Store(loop, tmp_path, is_sharded=request.param == "sharded")
    yield store
    store.close()


def write(store: Store, state: str) -> str:
    """Returns the time."""
    store.now_ms += 1000
    assert store.ask(f"POST {STATE}", state.encode()).status == 200
    return as_text(store.now_ms)


def read(store: Store) -> str:
    return store.ask(f"GET {STATE}").body.decode()


def preview(store: Store, time: str, **keys: str) -> tuple[set[str | None], dict[str, str]]:
    """The reasons that it shows, and the parameters of its rollback."""
    pages = store.pages("GET /v1/diff", from_=time, **keys)
    reasons = {each.get("reason") for page in pages for each in page["changes"]}
    return reasons, {"to": pages[0]["from_moment"], "unchanged_since": pages[0]["to_moment"], **keys}


def reasons_of(store: Store, **query: str) -> set[str]:
    return {each["reason"] for each in store.all("skipped", "POST /v1/rollback", **query)}


def before_each_write(monkeypatch: pytest.MonkeyPatch, call: Callable[[Any, int], Awaitable[None]]) -> None:
    """``call`` gets the request, and the number of the rollback's write."""
    apply, numbers = rollback.apply_operations, iter(range(1000))

    async def after_call(request: Any, *arguments: Any) -> Any:
        await call(request, next(numbers))
        return await apply(request, *arguments)

    monkeypatch.setattr(rollback, "apply_operations", after_call)


# -- states of Terraform -----------------------------------------------------------------------------------


@pytest.mark.parametrize("keys", [{"key": KEY}, {"prefix": "terraform/"}], ids=str)
@pytest.mark.parametrize(("old", "new"), [(GOOD, BAD), (GOOD, SMALL), (SMALL, BAD)], ids=len)
def test_a_state_is_whole_after_each_page(store: Store, keys: dict[str, str], old: str, new: str) -> None:
    time = write(store, old)
    stored = store.values(prefix="")
    store.move("g2")
    write(store, LATER)
    write(store, new)
    reasons, query = preview(store, time, **keys)
    assert reasons == {None}
    page = {"cursor": ""}
    while page["cursor"] is not None:
        page = store.ask("POST /v1/rollback", cursor=page["cursor"] or None, **query).json
        assert (page["skipped"], read(store)) == ([], old)
    assert store.values(prefix="") == stored
    assert not reasons_of(store, **query), "it can be repeated"
    assert not reasons_of(store, to=query["unchanged_since"], **keys)
    assert read(store) == new


def test_parts_are_not_rolled_back_without_their_state(store: Store) -> None:
    time = write(store, GOOD)
    write(store, BAD)
    reasons, query = preview(store, time, prefix=PARTS)
    assert (reasons, reasons_of(store, **query), read(store)) == ({"partial"}, {"partial"}, BAD)


@single
def test_a_user_needs_all_keys_of_a_state(store: Store) -> None:
    time = write(store, GOOD)
    write(store, BAD)
    role = {"permissions": [{"actions": ["read", "write"], "prefix": KEY}]}
    as_root = [*bearer(ROOT_TOKEN), ("Content-Type", "application/json")]
    store.ask("PUT /v1/roles/r", json.dumps(role).encode(), as_root)
    store.ask("PUT /v1/users/u", b'{"roles": ["r"]}', as_root)
    user = bearer(store.ask("POST /v1/tokens", b'{"user": "u"}', as_root).json["token"])
    assert (
        store.ask("GET /v1/diff", None, user, key=KEY, from_=time).json["changes"][0]["reason"] == "partial"
    )
    skipped = store.ask("POST /v1/rollback", None, user, key=KEY, to=time).json["skipped"]
    assert (skipped, read(store)) == ([{"key": KEY, "reason": "partial"}], BAD)


def test_a_part_that_was_deleted_by_mistake_comes_back(store: Store) -> None:
    time = write(store, GOOD)
    store.set(min(store.values(prefix=PARTS)), None)
    assert reasons_of(store, key=KEY, to=time) == {"partial"}
    assert (reasons_of(store, prefix=PREFIX, to=time), read(store)) == (set(), GOOD)


def test_the_parts_of_a_write_in_progress_stay(store: Store) -> None:
    time = write(store, SMALL)
    store.set(f"{PARTS}new/0", "part")
    assert (reasons_of(store, prefix=PREFIX, to=time), len(store.values(prefix=PARTS))) == ({"unused"}, 1)


@pytest.mark.parametrize("what", ["state", "part"])
def test_a_state_that_changes_after_the_preview_stays(store: Store, what: str) -> None:
    time = write(store, GOOD)
    write(store, BAD)
    _, query = preview(store, time, prefix=PREFIX)
    write(store, LATER) if what == "state" else store.set(max(store.values(prefix=PARTS)), "edited")
    stored = store.values(prefix="")
    assert (reasons_of(store, **query), store.values(prefix="")) == ({"changed"}, stored)


def test_a_state_stays_if_one_old_part_is_gone(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    time = write(store, GOOD)
    part = max(store.values(prefix=PARTS))
    write(store, BAD)
    with monkeypatch.context() as patch:
        patch.setattr(terraform, "state_keys", lambda _: None)
        store.ask("POST /v1/purge", key=part)
    reasons, query = preview(store, time, prefix=PREFIX)
    assert (reasons, reasons_of(store, **query), read(store)) == ({"gone"}, {"gone"}, BAD)


@pytest.mark.parametrize("new", [SMALL, BAD], ids=len)
def test_a_locked_state_stays(store: Store, new: str) -> None:
    time = write(store, GOOD)
    write(store, new)
    store.ask(f"LOCK {STATE}", LOCK)
    reasons, query = preview(store, time, key=KEY)
    store.ask(f"UNLOCK {STATE}", LOCK)
    assert (reasons, reasons_of(store, **query), read(store)) == ({"locked"}, {"locked"}, new)


@single
@pytest.mark.parametrize("step", [1, 3])
@pytest.mark.parametrize("reason", ["locked", "changed"])
def test_terraform_overtakes_a_rollback(
    store: Store, monkeypatch: pytest.MonkeyPatch, step: int, reason: str
) -> None:
    time = write(store, GOOD)
    write(store, BAD)

    async def overtake(request: Any, number: int) -> None:
        state = terraform.TerraformState(request.database, b"k", 5)
        if number == step:
            await (state.lock(LOCK) if reason == "locked" else state.write(LATER.encode(), ""))

    before_each_write(monkeypatch, overtake)
    assert reasons_of(store, key=KEY, to=time) == {reason}
    assert read(store) == (BAD if reason == "locked" else LATER)
    assert "g" * 1000 not in store.values(prefix=PARTS).values()


@single
def test_an_interrupted_rollback_of_a_state_is_resumed(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    time = write(store, GOOD)
    write(store, BAD)

    async def fail_once(_: Any, number: int) -> None:
        if number == 2:
            raise NoQuorum("no leader")

    before_each_write(monkeypatch, fail_once)
    _, query = preview(store, time, key=KEY)
    assert (store.ask("POST /v1/rollback", **query).json["outcome"], read(store)) == ("unknown", BAD)
    assert (reasons_of(store, **query), read(store)) == (set(), GOOD)


@pytest.mark.parametrize("key", [KEY, f"{PARTS}any/0"])
def test_a_purge_erases_all_old_parts(store: Store, tmp_path: Path, key: str) -> None:
    store.set("terraform/{k2}/state", "neighbour")
    time = write(store, GOOD)
    store.move("g2")
    write(store, BAD)
    write(store, LATER)
    store.set("terraform/{k2}/state", None)
    assert store.ask("POST /v1/purge", key=key).status == 200
    assert (reasons_of(store, prefix="", to=time), read(store)) == ({"gone"}, LATER)
    assert store.values(prefix="terraform/{k2}/") == {"terraform/{k2}/state": "neighbour"}
    files = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert (b"g" * 100 in files, b"b" * 100 in files) == (False, False)


# -- a full store ------------------------------------------------------------------------------------------


def fill(store: Store, room_bytes: int = 0) -> None:
    for node in store.nodes:
        database = node.service.database
        database.quota.limit_bytes = database.statistics().size_bytes + room_bytes


def test_later_pages_make_room_for_earlier_ones(store: Store) -> None:
    for number in range(3):
        time = store.set(f"{{k}}/a{number}", "good" * 20)
    good = store.values(prefix="")
    store.move("g2")
    for number in range(3):
        store.set(f"{{k}}/a{number}", None)
    for number in range(6):
        store.set(f"{{k}}/junk{number}", "x" * 100)
    fill(store)
    pages = store.pages("POST /v1/rollback", prefix="", to=time)
    assert [sum(page[name] for page in pages) for name in ("restored", "deleted")] == [3, 6]
    assert store.values(prefix="") == good


@pytest.mark.parametrize(("bad", "room_bytes"), [((110, 100, 120), -50), ((99, 103, 100), 0)])
def test_values_count_only_with_what_they_add(store: Store, bad: tuple[int, ...], room_bytes: int) -> None:
    for number in range(3):
        time = store.set(f"{{k}}/{number}", "g" * 100)
    store.move("g2")
    for number, size in enumerate(bad):
        store.set(f"{{k}}/{number}", "b" * size)
    fill(store, room_bytes)
    assert not reasons_of(store, prefix="", to=time)
    assert set(store.values(prefix="").values()) == {"g" * 100}


def test_a_rollback_does_not_exceed_the_quota(store: Store) -> None:
    time = store.set("{k}/a", "good" * 100)
    store.set("{k}/a", None)
    store.set("{k}/b", "junk")
    fill(store)
    problem = store.ask("POST /v1/rollback", prefix="{k}", to=time).json
    assert (problem["code"], problem["outcome"], store.values(prefix="")) == ("quota_exceeded", "unknown", {})


@pytest.mark.parametrize(("old", "status"), [(LATER, 200), (GOOD, 507)], ids=["one request", "several"])
def test_a_state_in_a_full_store(store: Store, old: str, status: int) -> None:
    time = write(store, old)
    write(store, BAD)
    fill(store, 1200)
    assert store.ask("POST /v1/rollback", key=KEY, to=time).status == status
    assert "".join(store.values(prefix=PARTS).values()) == read(store) == (old if status == 200 else BAD)
