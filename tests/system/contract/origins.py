"""Build a new, restarted, restored or imported deployment, and record the state clients saw earlier."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

from raftkv.launcher import kill_all
from tests.support.etcd.servers import run_etcd
from tests.system.contract.configurations import Configuration, Origin, Topology
from tests.system.contract.deployment import GROUP_SIZES, TAG, Deployment, make_permission, urls
from tests.system.contract.front_ends import LONG_TTL_S, Endpoint, Entry, Etcd, FrontEnd, User

EARLIER = f"{TAG}/earlier/"
EARLIER_LOCK = f"{TAG}/earlier-lock"
LEASED_KEY = "leased"  # in another shard: a lease from before the second group keeps its shard from moving
PASSWORD = "correct horse"


@dataclass
class EarlierState:
    """State that clients saw before the restart, restore or import. A restore loses the ``later`` data."""

    entries: dict[str, Entry] = field(default_factory=dict)
    lease: int = 0  # of ``LEASED_KEY``
    last_revision: int = 0
    last_lease: int = 0
    last_fencing_token: int = 0
    later_user: User | None = None  # created after the backup
    deleted_user: User | None = None  # deleted after the backup

    async def write(self, client: FrontEnd) -> None:
        for name, value in (("a", "1"), ("a", "2"), ("b", "3"), ("deleted", "4")):
            await client.put(EARLIER + name, value)
        await client.delete(f"{EARLIER}deleted")
        self.entries = await client.scan(EARLIER)
        await self.lease_a_key(client)
        await self.use_numbers(client)

    async def lease_a_key(self, client: FrontEnd) -> None:
        self.lease = await client.grant(LONG_TTL_S, LEASED_KEY)
        await client.put(LEASED_KEY, "5", lease=self.lease)

    async def use_numbers(self, client: FrontEnd) -> None:
        async with client.lock(EARLIER_LOCK) as token:
            self.last_fencing_token = token
        self.last_lease = await client.grant(LONG_TTL_S, TAG)
        self.last_revision = await client.put(f"{TAG}/last", "6")


class Store(Deployment):
    """A deployment and its earlier state. Every check receives a ``Store``."""

    earlier: EarlierState


@asynccontextmanager
async def deployed(configuration: Configuration, directory: Path) -> AsyncIterator[Store]:
    store = Store(configuration, directory)
    store.earlier = EarlierState()
    try:
        await _build(store)
        await store.close_clients()
        yield store
    except Exception as error:
        error.add_note(store.logs())
        raise
    finally:
        await store.close()


async def _build(store: Store) -> None:
    configuration = store.configuration
    store.create_secrets()
    first, *others = GROUP_SIZES[configuration.topology]
    store.groups["g1"] = store.plan_group("g1", first)
    await store.start(store.home)
    if configuration.origin == Origin.IMPORTED:
        await _import(store)
    if configuration.is_secured:
        await _create_users(store)
    if configuration.origin == Origin.IMPORTED and others:
        await _replace_leases(store)
    for number, size in enumerate(others, 2):
        nodes = store.plan_group(name := f"g{number}", size)
        await store.start(nodes)
        await store.command("shards", "add", "--yes", name, urls(nodes))
        store.groups[name] = nodes
    if configuration.is_sharded:
        await store.move_to(store.owners[0].group)
    await store.heal()
    if configuration.origin != Origin.IMPORTED:
        await store.earlier.write(store.connect())
    if configuration.origin == Origin.RESTARTED:
        await _restart(store)
    if configuration.origin == Origin.RESTORED:
        await _restore(store)
    if configuration.topology == Topology.MOVING:
        store.keep_moving()


async def _create_users(store: Store) -> None:
    store.admin = await store.add_user("admin", {"actions": ["admin"]})
    if store.configuration.origin == Origin.IMPORTED:
        store.app = await store.credentials("app")
    else:
        permissions = (make_permission("read,write,watch", prefix) for prefix in (TAG, LEASED_KEY))
        store.app = await store.add_user("app", *permissions, password=PASSWORD)


async def _replace_leases(store: Store) -> None:
    """Replace the leases imported from etcd, which prevent sharding."""
    operator = store.rest(store.admin)
    for lease in (await operator.request("GET", "/v1/leases"))["leases"]:
        await operator.revoke(lease["lease"])
    await store.earlier.lease_a_key(operator)


async def _restart(store: Store) -> None:
    """Restart all nodes. One of the owners recovers from a snapshot, the others from their logs."""
    await store.rest(store.admin, store.owners[0]).request("POST", "/v1/snapshot")
    await store.stop(store.nodes)
    await store.heal()


async def _restore(store: Store) -> None:
    """Restore all groups from a backup into new data directories, at the same addresses."""
    earlier = store.earlier
    backup = store.directory / "backup.snap"
    if store.configuration.is_secured:
        earlier.deleted_user = await store.add_user("deleted", make_permission("read", TAG))
    await store.command("backup", backup)
    client = store.connect()
    await client.put(f"{EARLIER}a", "after the backup")
    await client.put(f"{EARLIER}later", "after the backup")
    await earlier.use_numbers(client)
    if store.configuration.is_secured:
        earlier.later_user = await store.add_user("later", make_permission("read", TAG))
        await store.rest(store.admin).request("DELETE", "/v1/users/deleted")
    await store.close_clients()
    kill_all(store.nodes)
    for node in store.nodes:
        node.data_dir = node.data_dir.with_name(f"{node.name}-restored")
        group = ["--group", node.group] if store.configuration.is_sharded else []
        node_options = "--id", node.name, "--data-dir", node.data_dir, "--cluster", node.cluster
        await store.run("restore", backup, *node_options, *group)
    if store.configuration.is_sharded:
        await store.start(store.nodes, "/livez")
        await store.command("shards", "confirm", user=store.root)
    await store.heal()


async def _import(store: Store) -> None:
    """Import from a real etcd, with authentication enabled if the store is secured."""
    with run_etcd(store.directory / "etcd") as source:
        client = Etcd([Endpoint(source.url)], User())
        try:
            await store.earlier.write(client)
        finally:
            await client.close()
        options = []
        if store.configuration.is_secured:
            source.etcdctl("role", "add", "app")
            for prefix in (TAG, LEASED_KEY):
                source.etcdctl("role", "grant-permission", "app", "--prefix", "readwrite", prefix)
            for name in ("app", "root"):
                source.etcdctl("user", "add", f"{name}:{PASSWORD}")
            source.etcdctl("user", "grant-role", "app", "app")
            source.etcdctl("auth", "enable")
            options = ["--etcd-user", f"root:{PASSWORD}"]
        await store.command("import", "etcd", source.url, "--no-follow", *options)
