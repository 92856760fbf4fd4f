"""Contract checks for docs/guide/history.md. Writes go through the configuration's front end."""

from datetime import UTC, datetime
from functools import partial
from typing import Any

from tests.system.contract import front_ends
from tests.system.contract.configurations import Api, Origin, Topology
from tests.system.contract.deployment import make_permission
from tests.system.contract.front_ends import LONG_TTL_S, Change, User
from tests.system.contract.origins import EARLIER, Store
from tests.system.contract.pages import Page, expect_rejection
from tools.harness.waiting import until

PAGE = Page("docs/guide/history.md")
guarantee = PAGE.guarantee


class History:
    """History operations through the configuration's Python client, or else REST: etcd's API has none."""

    def __init__(self, store: Store, user: User | None = None) -> None:
        self._rest = store.rest(user or store.app)
        self._python = store.connect(user)

    async def _call(self, name: str, **arguments: Any) -> Any:
        """Call a ``client.history`` method. Return None if the front end has no Python client."""
        if not isinstance(python := self._python, front_ends.AsyncClient):
            return None
        result = await python._call(getattr(python._client.history, name), **arguments)
        return True if result is None else result

    async def versions(self, key: str) -> list[dict[str, Any]]:
        result = await self._call("versions", key=key)
        page = result.document if result else await self._rest.request("GET", "/v1/history", {"key": key})
        return list(page["versions"])

    async def values(self, key: str) -> list[str | None]:
        return [version["item"] and version["item"]["value"] for version in await self.versions(key)]

    async def at(self, prefix: str, timestamp: str) -> dict[str, str]:
        if isinstance(python := self._python, front_ends.AsyncClient):
            return {
                item.key: item.text for item in await python._all(python._client.scan(prefix, at=timestamp))
            }
        page = await self._rest.request("GET", "/v1/kv", {"prefix": prefix, "at": timestamp})
        return {item["key"]: item["value"] for item in page["items"]}

    async def preview(self, prefix: str, timestamp: str) -> tuple[str, str]:
        if diff := await self._call("diff", prefix=prefix, since=timestamp):
            return diff.since, diff.until
        page = await self._rest.request("GET", "/v1/diff", {"prefix": prefix, "from": timestamp})
        return page["from_moment"], page["to_moment"]

    async def rollback(self, prefix: str, to: str, unchanged_since: str = "0s") -> dict[str, str]:
        """Roll back a prefix, and return the skipped keys with their reasons."""
        query = {"prefix": prefix, "to": to, "unchanged_since": unchanged_since}
        if (result := await self._call("rollback", **query)) is not None:
            return dict(result.skipped)
        page = await self._rest.request("POST", "/v1/rollback", query)
        return {skipped["key"]: skipped["reason"] for skipped in page["skipped"]}

    async def purge(self, key: str) -> None:
        if await self._call("purge", key=key) is None:
            await self._rest.request("POST", "/v1/purge", {"key": key})


async def get_modification_time(store: Store, key: str) -> str:
    """Return a key's modification time, after waiting until new writes get a later time in every group."""
    client = store.connect()
    history = History(store)
    tick = store.key()[:-1] + "-tick"
    time: str = (await history.versions(key))[0]["time"]

    async def has_passed() -> bool:
        await client.put(tick, "")
        return bool((await history.versions(tick))[0]["time"] > time)

    await until(has_passed, "the cluster's clock advances")
    return time


@guarantee("Query the history")
async def every_node_lists_all_versions_of_key(store: Store) -> None:
    client = store.connect()
    key = store.key("k")
    started_at = datetime.now(UTC)
    await client.put(key, "1")
    first = await get_modification_time(store, key)
    await store.wait_for_shard_move()
    await client.put(key, "2")
    await client.delete(key)
    history = History(store)
    assert await history.values(key) == [None, "2", "1"]
    assert await history.at(store.key(), first) == {key: "1"}
    versions = await history.versions(key)
    assert abs((datetime.fromisoformat(first) - started_at).total_seconds()) < 600
    configuration = store.configuration
    users = {version["user"] for version in versions}
    client_user = "app" if configuration.is_secured else None
    if configuration.api != Api.EMBEDDED or configuration.topology == Topology.THROUGH:
        assert users == {client_user}  # an embedding program uses a client for the keys of other groups
    elif configuration.topology == Topology.MOVING:
        assert users <= {client_user, None}
    else:
        assert users == {None}
    for node in store.nodes:
        page = await store.rest(store.app, node).request("GET", "/v1/history", {"key": key})
        assert [item["revision"] for item in page["versions"]] == [item["revision"] for item in versions]


@guarantee("Retention", when=lambda c: c.origin in (Origin.NEW, Origin.RESTARTED))
async def history_of_deleted_key_survives_restart(store: Store) -> None:
    assert await History(store).values(f"{EARLIER}deleted") == [None, "4"]


@guarantee("Retention", when=lambda c: c.origin == Origin.RESTORED)
async def read_at_time_before_restore_fails_as_compacted(store: Store) -> None:
    with expect_rejection("compacted"):
        await History(store).at(EARLIER, "1d")


@guarantee("Roll back")
async def rollback_skips_leased_keys_and_keys_changed_after_preview(store: Store) -> None:
    client = store.connect()
    history = History(store)
    deleted, fixed, leased = (store.key(name) for name in ("deleted", "fixed", "leased"))
    await client.put(leased, "old", lease=(lease := await client.grant(LONG_TTL_S, leased)))
    for key in (deleted, fixed):
        await client.put(key, "old")
    before = await get_modification_time(store, fixed)
    await client.delete(deleted)
    await client.put(fixed, "mistake")
    await client.revoke(lease)
    preview = await history.preview(store.key(), before)
    await store.wait_for_shard_move()
    await client.put(fixed, "new")
    async with store.shard_at_rest(), client.watch(store.key()) as changes:
        for _ in range(2):
            assert await history.rollback(store.key(), *preview) == {fixed: "changed", leased: "leased"}
        assert await anext(changes) == Change(deleted, "old")
    entries = await client.scan(store.key())
    assert {key: entry.value for key, entry in entries.items()} == {deleted: "old", fixed: "new"}
    assert entries[deleted].version == 1


@guarantee("Erase a leaked secret")
async def purged_version_is_unreadable_on_every_node(store: Store) -> None:
    client = store.connect()
    key = store.key("k")
    await client.put(key, "leaked")
    leaked = await get_modification_time(store, key)
    await store.wait_for_shard_move()
    await client.put(key, "new")
    await History(store, store.admin).purge(key)
    assert await History(store).values(key) == ["new"]
    for node in store.nodes:
        with expect_rejection("compacted", saying="purged"):
            await store.rest(store.app, node).request("GET", "/v1/kv", {"prefix": key, "at": leaked})


@guarantee("Permissions", when=lambda c: c.is_secured)
async def history_operations_enforce_current_permissions(store: Store) -> None:
    await store.connect().put(key := store.key("own/k"), "v")
    timestamp = await get_modification_time(store, key)
    history = History(store, await store.add_user("historian", make_permission("read", store.key("own/"))))
    assert await history.values(key) == ["v"]
    for request in (
        partial(history.versions, store.key("other")),
        partial(history.at, store.key(), timestamp),
        partial(history.preview, store.key(), timestamp),
        partial(history.rollback, store.key("own/"), timestamp),
        partial(History(store).purge, key),
    ):
        with expect_rejection("permission_denied"):
            await request()
