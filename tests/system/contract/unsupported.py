"""Contract checks for the unsupported combinations in docs/reference/guarantees.md.

Each combination must fail with a clear error and change nothing.
"""

from functools import partial

from tests.support.etcd.servers import run_etcd
from tests.system.contract.configurations import Api, Origin, Topology
from tests.system.contract.front_ends import LONG_TTL_S, AsyncClient, Embedded, Etcd
from tests.system.contract.origins import Store
from tests.system.contract.pages import Page, expect_rejection
from tests.system.contract.program import NoOpStateMachine

PAGE = Page("docs/reference/guarantees.md")
guarantee = PAGE.guarantee


@guarantee("etcd's API in a sharded store", when=lambda c: c.is_sharded)
async def sharded_store_rejects_etcd_api(store: Store) -> None:
    key = store.key()
    for group in store.groups.values():
        client = store.opened(Etcd, store.app, group)
        for request in (client.put(key, "v"), client.get(key), client.grant(LONG_TTL_S, key)):
            with expect_rejection(saying="etcd's API needs a store with one group"):
                await request
    assert await store.connect().get(key) is None


@guarantee(
    "adding a group while etcd API leases exist",
    when=lambda c: c.origin == Origin.IMPORTED and not c.is_sharded,
)
async def etcd_leases_prevent_adding_group(store: Store) -> None:
    async with store.spare_cluster() as node:
        with expect_rejection(saying="clients of etcd's API have leases here"):
            await store.command("shards", "add", "--yes", "g2", node.url)
        await store.rest(store.root, node).put("still", "a cluster of its own")
    await store.opened(Etcd, store.app, store.entries).renew(store.earlier.lease)


@guarantee(
    "an import from etcd into a sharded store", when=lambda c: c.origin == Origin.IMPORTED and c.is_sharded
)
async def sharded_store_rejects_etcd_import(store: Store) -> None:
    async with store.spare_cluster() as home, store.spare_cluster() as other:
        command = partial(store.command, user=store.root, at=[home])
        await command("shards", "add", "--yes", "g2", other.url)
        with run_etcd(store.directory / "another-etcd") as source:
            source.etcdctl("put", "imported", "v")
            with expect_rejection(saying="this one is sharded"):
                await command("import", "etcd", source.url, "--no-follow")
        client = store.rest(store.root, home)
        await client.put("written", "v")
        assert list(await client.scan("")) == ["written"]


@guarantee("a transaction, watch or range deletion across shards", when=lambda c: c.is_sharded)
async def transactions_and_watches_need_a_single_shard(store: Store) -> None:
    client = store.connect(store.admin)
    with expect_rejection("cross_shard"):
        await client.transact({store.key(): "v", "elsewhere": "v"})
    with expect_rejection("cross_shard"):
        await client.watch("").__aenter__()
    before = await client.scan("")
    with expect_rejection("cross_shard"):
        await store.rest(store.admin).request("DELETE", "/v1/kv", {"all_keys": "true"})
    assert await client.scan("") == before
    assert before.keys().isdisjoint([store.key(), "elsewhere"])


@guarantee(
    "a revision from before a key's shard moved, also for the next page of a list",
    when=lambda c: c.topology == Topology.MOVING,
)
async def read_at_revision_before_shard_move_fails_as_compacted(store: Store) -> None:
    client = store.connect()
    rest = store.rest(store.app)
    query = {"prefix": store.key(), "limit": 1}
    old = await client.transact({store.key("a"): "old", store.key("b"): "old"})
    page = await rest.request("GET", "/v1/kv", query)
    await client.put(store.key("b"), "new")
    await store.wait_for_shard_move()
    with expect_rejection("compacted", saying="before the shard moved"):
        await client.get(store.key("b"), revision=old)
    with expect_rejection("compacted", saying="before the shard moved"):
        await rest.request("GET", "/v1/kv", query | {"cursor": page["cursor"]})


@guarantee(
    "`node.database` with a key of another group",
    when=lambda c: c.api == Api.EMBEDDED and c.topology == Topology.THROUGH,
)
async def embedded_database_rejects_key_of_other_group(store: Store) -> None:
    client = store.opened(Embedded, store.app, store.entries)
    with expect_rejection("moved", saying="isn't served by group g2"):
        await client.database("put", key=store.key(), value="v")
    assert await client.get(store.key()) is None


@guarantee("`Client.backup()` in a sharded store", when=lambda c: c.is_sharded)
async def sharded_store_rejects_client_backup(store: Store) -> None:
    with expect_rejection("cross_shard", saying="raftkv backup"):
        await store.opened(AsyncClient, store.admin, store.entries).backup()


@guarantee(
    "a continuous backup or recovery of a [custom state machine](../guide/embedding.md)",
    when=lambda c: c.api == Api.EMBEDDED,
)
async def continuous_backup_rejects_custom_state_machine(store: Store) -> None:
    path = store.directory / "own-machine"
    async with store.spare_cluster(NoOpStateMachine()) as node:
        with expect_rejection(saying="backups only support keys"):
            await store.command("backup", "--follow", path, user=store.root, at=[node])
    assert not list(path.glob("*"))
