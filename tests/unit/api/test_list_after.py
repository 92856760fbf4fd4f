"""Tests for ``after`` in listings, transactions and batches, compared with filtering a sorted list."""

from collections.abc import Iterator
from contextlib import closing
from itertools import product
from pathlib import Path

import pytest

from raftkv import AsyncClient, GetRange, RangeResult, Txn
from raftkv.errors import BadRequest, PermissionDenied
from tests.support.api.accounts import ROOT_TOKEN
from tests.support.api.history import HistoryStore
from tests.support.client.account import Account, account  # noqa: F401
from tests.support.virtual_time import MemoryLoop

KEYS = ["\0", "\0a", "a", "a/1", "a/1\0", "a/b/1", "a/b/2", "a/c", "b", "{k}/1", "{k}/2", "{k}/3", "~"]
AFTERS = ["", "\0", "a", "a/", "a/1", "a/b/", "a/b/1", "a/z", "{k}/", "{k}/2", "{k}/3", "{k}0", "~~"]


def follows(name: str, after: str, reverse: bool) -> bool:
    return not after or (name < after if reverse else name > after)


def expected_keys(prefix: str, after: str, reverse: bool) -> list[str]:
    return sorted((k for k in KEYS if k.startswith(prefix) and follows(k, after, reverse)), reverse=reverse)


@pytest.fixture(params=["one group", "sharded"])
def store(request: pytest.FixtureRequest, loop: MemoryLoop, tmp_path: Path) -> Iterator[HistoryStore]:
    with closing(HistoryStore(loop, tmp_path, is_sharded=request.param == "sharded")) as store:
        store.move("g2")
        for key in KEYS:
            store.set(key.replace("\0", "%00"), "v")
        yield store


@pytest.mark.slow
@pytest.mark.parametrize("is_past", [False, True])
def test_listing_continues_after_key_on_all_pages_and_counts_whole_range(
    store: HistoryStore, is_past: bool
) -> None:
    at = store.set("b", "w") if is_past else None
    if is_past:
        store.set("a/2", "too new")
        store.set("{k}/3", None)
    for prefix, after, reverse in product(["", "a/", "{k}/"], AFTERS, [False, True]):
        pages = store.fetch_pages(
            "GET /v1/kv",
            prefix=prefix,
            after=after,
            reverse=str(reverse).lower(),
            limit=4,
            count="true",
            at=at,
        )
        keys = [item["key"] for page in pages for item in page["items"]]
        assert keys == expected_keys(prefix, after, reverse), (prefix, after, reverse)
        assert {page["count"] for page in pages} == {len(expected_keys(prefix, "", reverse))}


@pytest.mark.slow
@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("is_past", [False, True])
def test_paging_by_last_entry_lists_each_folder_once(
    store: HistoryStore, reverse: bool, is_past: bool
) -> None:
    query = {"at": store.set("b", "w") if is_past else None, "reverse": str(reverse).lower()}
    entries = [""]
    for _ in range(5):
        page = store.request(
            "GET /v1/kv", prefix="a/", delimiter="/", limit=1, after=entries[-1], **query
        ).json
        entries += [item["key"] for item in page["items"]] + page["prefixes"]
    assert entries[1:] == sorted(["a/1", "a/1\0", "a/b/", "a/c"], reverse=reverse)


@pytest.mark.slow
def test_range_of_transaction_or_batch_continues_after_key(store: HistoryStore, loop: MemoryLoop) -> None:
    async def check() -> None:
        async with AsyncClient(store.nodes[0].url, token=ROOT_TOKEN, learn=False) as client:
            for after, reverse in product(AFTERS, [False, True]):
                read = GetRange("{k}/", after=after, reverse=reverse)
                for response in (await client.commit(Txn(then=(read,))), await client.batch([read])):
                    (result,) = response.results
                    assert isinstance(result, RangeResult), (after, reverse)
                    assert [item.key for item in result.items] == expected_keys("{k}/", after, reverse)

    loop.run(check())


async def test_after_reaches_no_key_outside_permitted_prefix(account: Account) -> None:  # noqa: F811
    for key in (b"a", b"m/1", b"m/\xff", b"z"):
        await account.admin.put(key, "v")
    await account.allow(["read"], prefix="m/")
    async with account.client() as client:
        for after, reverse, count in [
            (b"0", False, 2),
            (b"zz", True, 2),
            (b"m/\xff", True, 1),
            (b"n", False, 0),
        ]:
            page = await client.page(prefix="m/", after=after, reverse=reverse)
            (result,) = (await client.batch([GetRange("m/", after=after, reverse=reverse)])).results
            assert isinstance(result, RangeResult)
            assert len(page.items) == count
            assert tuple(page.items) == result.items
        with pytest.raises(PermissionDenied):
            await client.page(after="m/1")
        with pytest.raises(BadRequest, match="for a range"):
            await client.batch(b'{"ops": [{"get": {"key": "m/1", "after": "a"}}]}')
