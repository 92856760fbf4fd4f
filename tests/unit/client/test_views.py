"""Tests for views: callbacks, cache files, waiting for revisions, and outages."""

import asyncio
import os
import stat
from pathlib import Path

import pytest

from raftkv import AsyncClient, Item, PermissionDenied, Put, Unreachable
from raftkv.client.recipes.view_cache import ViewCacheFile
from tests.support.client.streams import format_change_event, format_progress_event
from tests.support.client.stub import StubNode, StubResponse, StubStream, make_problem
from tools.harness.waiting import DEADLINE_S, until

UNREACHABLE_URL = "http://127.0.0.1:1"
DOWN = make_problem(503, "no_quorum")
OPEN = StubStream(format_progress_event(9), ends=False)
OLD = {"k": Item("k", b"old", 1, 1, 1)}


def page(value: str) -> StubResponse:
    item = {"key": "k", "value": value, "create_revision": 1, "mod_revision": 1, "version": 1}
    return StubResponse({"items": [item], "cursor": None, "revision": 9})


async def test_concurrent_view_starts_create_one_watch_task_and_run_async_callback_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    seen = []

    async def record(items: dict[str, Item]) -> None:
        seen.append(items["k"].text)

    async with StubNode([page("v"), page("v"), OPEN]) as node, AsyncClient(node.url) as client:
        view = client.view("")
        view.on_change(record)
        followers = []
        monkeypatch.setattr(view, "_follow_changes", lambda: followers.append(True) or asyncio.Event().wait())
        await asyncio.gather(view.start(), view.start())
        await until(lambda: bool(seen))
        await view.stop()
    assert (seen, followers) == (["v"], [True])


async def test_view_is_not_current_while_reconnecting() -> None:
    script = [page("old"), StubStream(format_change_event("10", 10, "k")), DOWN]
    async with StubNode(script) as node, AsyncClient(node.url) as client, client.view("") as view:
        assert view.is_current
        await until(lambda: not view.is_current)
        assert view.value("k") == b"v"
        node.script = [StubStream(format_progress_event(10), ends=False)]
        await until(lambda: view.is_current)


async def test_cache_file_is_owner_only_and_contains_latest_changes(tmp_path: Path) -> None:
    path = tmp_path / "cache"
    path.write_text("readable by all")
    script = [page("old"), StubStream(format_change_event("10", 10, "new"), ends=False)]
    async with StubNode(script) as node, AsyncClient(node.url) as client, client.view("", cache=path) as view:
        await view.wait_for(10, DEADLINE_S)
    assert ViewCacheFile(path, "").read() == (view.copy(), 10)
    assert (stat.S_IMODE(path.stat().st_mode), os.listdir(tmp_path)) == (0o600, ["cache"])  # noqa: PTH208


async def test_view_starts_from_cache_during_outage_and_reloads_afterwards(tmp_path: Path) -> None:
    ViewCacheFile(tmp_path / "cache", "").write(OLD, 100)
    async with (
        StubNode([DOWN]) as node,
        AsyncClient(node.url, timeout=0.1) as client,
        client.view("", cache=tmp_path / "cache") as view,
    ):
        assert (view.copy(), view.is_current) == (OLD, False)
        node.script = [page("new")]
        await until(lambda: view.value("k") == b"new")
        assert view.revision == 9


async def test_view_start_raises_permission_denied_despite_cache(tmp_path: Path) -> None:
    ViewCacheFile(tmp_path / "cache", "").write(OLD, 1)
    async with StubNode([make_problem(403, "permission_denied")]) as node, AsyncClient(node.url) as client:
        with pytest.raises(PermissionDenied):
            await client.view("", cache=tmp_path / "cache").start()


@pytest.mark.parametrize(
    "content", [None, "", "[]", '{"format": 1, "prefix": "x", "revision": 1, "items": []}']
)
async def test_view_start_fails_during_outage_if_cache_is_missing_or_invalid(
    tmp_path: Path, content: str | None
) -> None:
    if content is not None:
        (tmp_path / "cache").write_text(content)
    async with AsyncClient(UNREACHABLE_URL) as client:
        with pytest.raises(Unreachable):
            await client.view("", cache=tmp_path / "cache").start()


def test_failed_cache_write_preserves_previous_file_and_logs_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    cache = ViewCacheFile(tmp_path / "cache", b"\xff")
    items = {"\udcff": Item("\udcff", b"\xff", 1, 2, 3, 4, "a/b")}
    cache.write(items, 2)
    monkeypatch.setattr(os, "fsync", lambda _: os.close(-1))
    cache.write({}, 3)
    cache.write({}, 4)
    assert (cache.read(), len(list(tmp_path.iterdir()))) == ((items, 2), 1)
    assert caplog.text.count("can't be written") == 1


def test_reading_unstarted_view_raises_runtime_error() -> None:
    with pytest.raises(RuntimeError, match="not started"):
        AsyncClient(UNREACHABLE_URL).view("").get("k")


async def test_wait_for_revision_of_no_op_write_returns_promptly(client: AsyncClient) -> None:
    async with client.view("config/") as view:
        for _ in range(2):
            await client.put("elsewhere", "v")
            await view.wait_for((await client.delete("config/missing")).revision, 1)
            assert view.is_current
        await view.wait_for((await client.put("config/k", "v")).revision, 0.1)


async def test_wait_for_future_revision_reloads_keys_only_once() -> None:
    script = [page("v"), OPEN, page("v"), OPEN]
    async with (
        StubNode(script) as node,
        AsyncClient(node.url, learn=False) as client,
        client.view("") as view,
    ):
        with pytest.raises(TimeoutError):
            await view.wait_for(100, 10)
        assert len(node.requests) == len(["read", "watch"] * 2)


@pytest.mark.parametrize("method", ["items", "values", "keys", "__iter__"])
async def test_view_iteration_tolerates_concurrent_deletions(client: AsyncClient, method: str) -> None:
    await client.batch([Put(key, "v") for key in "abc"])
    async with client.view("") as view:
        seen = []
        for element in getattr(view, method)():
            await view.wait_for((await client.delete_range(all_keys=True)).revision)
            seen.append(element)
            with pytest.raises(KeyError):
                view["a"]
            assert ("a" in view, view.get("a")) == (False, None)
    assert len(seen) == (3 if method in ("items", "values") else 1)
