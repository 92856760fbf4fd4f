"""Contract checks for the unsupported combinations in docs/reference/guarantees.md.

Each combination must fail with a clear error and change nothing.
"""

from __future__ import annotations

from functools import partial

from tests.support.etcd.servers import etcd
from tests.system.contract.configurations import Api, Origin, Topology
from tests.system.contract.front_ends import LONG_TTL_S, AsyncClient, Embedded, Etcd
from tests.system.contract.origins import Store
from tests.system.contract.program import Idle
from tests.system.contract.promises import Page, refused

PAGE = Page("docs/reference/guarantees.md")
promise = PAGE.promise


@promise("etcd's API in a sharded store", when=lambda c: c.is_sharded)
async def etcds_api_needs_a_single_group(store: Store) -> None:
    key = store.key()
    for group in store.groups.values():
        client = store.opened(Etcd, store.app, group)
        for request in (client.put(key, "v"), client.get(key), client.grant(LONG_TTL_S, key)):
            with refused(saying="etcd's API needs a store with one group"):
                await request
    assert await store.connect().get(key) is None


@promise(
    "adding a group while there are leases from etcd",
    when=lambda c: c.origin == Origin.IMPORTED and not c.is_sharded,
)
async def leases_from_etcd_need_a_single_group(store: Store) -> None:
    async with store.spare_cluster() as node:
        with refused(saying="clients of etcd's API have leases here"):
            await store.command("shards", "add", "--yes", "g2", node.url)
        await store.rest(store.root, node).put("still", "a cluster of its own")
    await store.opened(Etcd, store.app, store.entries).renew(store.earlier.lease)


@promise(
    "an import from etcd into a sharded store", when=lambda c: c.origin == Origin.IMPORTED and c.is_sharded
)
async def an_import_needs_a_single_group(store: Store) -> None:
    async with store.spare_cluster() as home, store.spare_cluster() as other:
        command = partial(store.command, user=store.root, at=[home])
        await command("shards", "add", "--yes", "g2", other.url)
        with etcd(store.directory / "another-etcd") as source:
            source.etcdctl("put", "imported", "v")
            with refused(saying="this one is sharded"):
                await command("import", "etcd", source.url, "--no-follow")
        client = store.rest(store.root, home)
        await client.put("written", "v")
        assert list(await client.scan("")) == ["written"]


@promise("a transaction, watch or range deletion across shards", when=lambda c: c.is_sharded)
async def transactions_and_watches_need_a_single_shard(store: Store) -> None:
    client = store.connect(store.admin)
    with refused("cross_shard"):
        await client.transact({store.key(): "v", "elsewhere": "v"})
    with refused("cross_shard"):
        await client.watch("").__aenter__()
    before = await client.scan("")
    with refused("cross_shard"):
        await store.rest(store.admin).request("DELETE", "/v1/kv", {"all_keys": "true"})
    assert await client.scan("") == before
    assert before.keys().isdisjoint([store.key(), "elsewhere"])


@promise(
    "a revision from before a key's shard moved, also for the next page of a list",
    when=lambda c: c.topology == Topology.MOVING,
)
async def old_revisions_do_not_move(store: Store) -> None:
    client = store.connect()
    rest = store.rest(store.app)
    query = {"prefix": store.key(), "limit": 1}
    old = await client.transact({store.key("a"): "old", store.key("b"): "old"})
    page = await rest.request("GET", "/v1/kv", query)
    await client.put(store.key("b"), "new")
    await store.after_a_move()
    with refused("compacted", saying="before the shard moved"):
        await client.get(store.key("b"), revision=old)
    with refused("compacted", saying="before the shard moved"):
        await rest.request("GET", "/v1/kv", query | {"cursor": page["cursor"]})


@promise(
    "`node.database` with a key of another group",
    when=lambda c: c.api == Api.EMBEDDED and c.topology == Topology.THROUGH,
)
async def the_database_of_a_node_has_only_its_groups_keys(store: Store) -> None:
    client = store.opened(Embedded, store.app, store.entries)
    with refused("moved", saying="isn't served by group g2"):
        await client.database("put", key=store.key(), value="v")
    assert await client.get(store.key()) is None


@promise("`Client.backup()` in a sharded store", when=lambda c: c.is_sharded)
async def a_client_backs_up_only_a_single_group(store: Store) -> None:
    with refused("cross_shard", saying="raftkv backup"):
        await store.opened(AsyncClient, store.admin, store.entries).backup()


@promise(
    "a continuous backup or recovery of a [state machine of your own](../guide/embedding.md)",
    when=lambda c: c.api == Api.EMBEDDED,
)
async def continuous_backups_support_only_keys(store: Store) -> None:
    path = store.directory / "own-machine"
    async with store.spare_cluster(Idle()) as node:
        with refused(saying="backups only support keys"):
            await store.command("backup", "--follow", path, user=store.root, at=[node])
    assert not list(path.glob("*"))
