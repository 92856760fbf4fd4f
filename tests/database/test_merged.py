"""Lists of keys that several groups have."""

from __future__ import annotations

from collections.abc import Mapping

from raftkv.database.groups import GroupApi
from raftkv.database.merged import MergedView
from raftkv.kv.row import FIRST_KEY
from tests.database.sharded import Link, ShardedStore
from tests.server.virtual_time import in_virtual_time


@in_virtual_time
async def test_a_node_that_does_not_know_the_groups_yet_waits() -> None:
    """... instead of listing nothing: its group has joined a moment ago."""
    store = ShardedStore()
    await store.begin()
    await store.call("put", b"key", b"")
    asked = 0

    def groups() -> Mapping[str, GroupApi]:
        nonlocal asked
        asked += 1
        return {name: Link(store, name) for name in store.table.groups} if asked > 2 else {}

    view = MergedView(groups, 0, FIRST_KEY, None)
    assert [key for key, _ in (await view.page(10)).items] == [b"key"]
    assert await view.count() == 1
