"""Tests for the work that a listing's pages share, in the REST API and in etcd's API."""

import json
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import pytest

from raftkv.state_machine.commands.commands import EtcdEnvelope, encode
from raftkv.state_machine.commands.etcd import EtcdRange, EtcdTxn
from raftkv.state_machine.store.range_changes import RangeChanges
from raftkv.state_machine.store.store import prefix_end
from tests.support.api.accounts import ROOT_TOKEN, bearer, create_accounts
from tests.support.api.client import Connection, Headers
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop
from tools.harness.encoded import encode_compact, encode_delete, encode_put, encode_puts

PAGE_KEYS = 2


class Page(NamedTuple):
    values: dict[str, str]
    # The number of keys on this page and all later ones.
    remaining_count: int


# The arguments are the connection, the headers, the prefix, whether to reverse, and the revision or 0.
ListPages = Callable[[Connection, Headers, str, bool, int], Iterator[Page]]


def list_rest_pages(
    client: Connection, headers: Headers, prefix: str, reverse: bool, revision: int
) -> Iterator[Page]:
    path = f"/v1/kv?prefix={prefix}&limit={PAGE_KEYS}&count=true&reverse={json.dumps(reverse)}"
    position = f"&revision={revision}" if revision else ""
    listed_count = 0
    while True:
        page = client.request("GET", path + position, headers).json
        yield Page({item["key"]: item["value"] for item in page["items"]}, page["count"] - listed_count)
        if page["cursor"] is None:
            return
        listed_count += len(page["items"])
        position = f"&cursor={page['cursor']}"


def list_etcd_pages(
    client: Connection, headers: Headers, prefix: str, reverse: bool, revision: int
) -> Iterator[Page]:
    """Each page requests the rest of the range at the first page's revision, as Kubernetes does."""
    start = prefix.encode()
    end = prefix_end(start)
    assert end is not None
    while True:
        request: dict[str, Any] = {
            "key": b64encode(start).decode(),
            "range_end": b64encode(end).decode(),
            "limit": PAGE_KEYS,
            "revision": revision,
            "sort_order": "DESCEND" if reverse else "NONE",
        }
        page = client.request("POST", "/v3/kv/range", headers, json.dumps(request).encode()).json
        values = {b64decode(item["key"]).decode(): b64decode(item["value"]).decode() for item in page["kvs"]}
        yield Page(values, int(page["count"]))
        if not page.get("more"):
            return
        revision = revision or int(page["header"]["revision"])
        last_key = b64decode(page["kvs"][-1]["key"])
        if reverse:
            end = last_key
        else:
            start = last_key + b"\0"


each_api = pytest.mark.parametrize("list_pages", [list_rest_pages, list_etcd_pages])
each_direction = pytest.mark.parametrize("reverse", [False, True])


def make_expected_pages(keys: list[str], *, reverse: bool) -> list[Page]:
    keys = sorted(keys, reverse=reverse)
    return [
        Page(dict.fromkeys(keys[offset : offset + PAGE_KEYS], "old"), len(keys) - offset)
        for offset in range(0, len(keys), PAGE_KEYS)
    ]


def write(node: RestNode, *commands: bytes) -> None:
    for command in commands:
        node.run(node.service.propose(command))


@pytest.fixture
def processed_keys(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """The key of each change that a reader has processed."""
    keys: list[bytes] = []
    record = RangeChanges.record

    def record_and_log(self: RangeChanges, key: bytes, old_row: bytes | None, new_row: bytes | None) -> None:
        keys.append(key)
        record(self, key, old_row, new_row)

    monkeypatch.setattr(RangeChanges, "record", record_and_log)
    return keys


@each_api
@each_direction
def test_pages_show_one_revision_and_process_each_change_once(
    node: RestNode, client: Connection, processed_keys: list[bytes], list_pages: ListPages, *, reverse: bool
) -> None:
    keys = [f"k/{number:02}" for number in range(20)]
    write(node, encode_puts((key.encode(), b"old") for key in keys))
    unlisted_keys = sorted(keys, reverse=reverse)
    pages = []
    changed_keys = []
    for page in list_pages(client, [], "k/", reverse, 0):
        pages.append(page)
        del unlisted_keys[:PAGE_KEYS]
        if unlisted_keys:
            deleted = unlisted_keys[0].encode()
            updated = unlisted_keys[-1].encode()
            created = min(deleted, updated) + b"+"
            write(node, encode_put(updated, b"new"), encode_delete(deleted), encode_put(created, b"new"))
            changed_keys += [updated, deleted, created]
    assert pages == make_expected_pages(keys, reverse=reverse)
    assert processed_keys == changed_keys


@each_api
@each_direction
def test_user_sees_no_other_keys_through_wider_listing_of_another_user(
    loop: MemoryLoop, processed_keys: list[bytes], list_pages: ListPages, *, reverse: bool
) -> None:
    node = RestNode(loop, root_token=ROOT_TOKEN)
    user = create_accounts(node).headers["elsewhere"]  # may only read the prefix "other/"
    own_keys = ["other/a", "other/b", "other/c"]
    all_keys = ["other", *own_keys, "other0", "own"]
    write(node, encode_puts((key.encode(), b"old") for key in all_keys))
    revision = node.store.revision
    write(node, *(encode_delete(key.encode()) for key in all_keys), encode_put(b"out", b"new"))
    with Connection(node) as client:
        root_pages = list(list_pages(client, bearer(ROOT_TOKEN), "o", reverse, revision))
        assert root_pages == make_expected_pages(all_keys, reverse=reverse)
        processed_keys.clear()

        user_pages = list(list_pages(client, user, "other/", reverse, revision))
        assert user_pages == make_expected_pages(own_keys, reverse=reverse)
        assert not processed_keys, "the listings have shared their work"
        assert client.request("GET", f"/v1/kv?prefix=o&revision={revision}", user).status == 403
    node.close()


def test_listing_fails_after_compaction_although_its_changes_were_cached(
    node: RestNode, client: Connection
) -> None:
    write(node, encode_put(b"a", b"old"), encode_put(b"a", b"new"))
    assert client.request("GET", "/v1/kv?revision=1").status == 200
    write(node, encode_compact(2))
    assert client.request("GET", "/v1/kv?revision=1").status == 410


def test_replicated_transaction_does_not_use_cache(
    node: RestNode, client: Connection, processed_keys: list[bytes]
) -> None:
    """Otherwise its cost, and so its result, would differ between nodes."""
    write(node, encode_put(b"a", b"old"), encode_put(b"a", b"new"))
    assert client.request("GET", "/v1/kv?revision=1").status == 200
    write(node, encode(EtcdEnvelope(EtcdTxn((), (EtcdRange(b"a", b"b", revision=1),), ()))))
    assert processed_keys == [b"a", b"a"]
