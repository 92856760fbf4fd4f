"""200 tenants share a store under load, while leaders are killed, and some are created, filled and erased."""

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from itertools import count
from pathlib import Path
from random import Random

import pytest
from click.testing import CliRunner

from raftkv import AsyncClient, Delete, Outcome, QuotaExceeded, RaftkvError, Unauthenticated
from raftkv.cli import main
from raftkv.protocol.tenants import list_key_prefixes
from tests.support.api.accounts import ROOT_TOKEN
from tools.harness.access import TOKEN_VARIABLE
from tools.harness.cluster import ProcessCluster, launch_cluster
from tools.harness.waiting import DEADLINE_S

pytestmark = pytest.mark.deep

TENANT_COUNT = 200
WRITER_COUNT = 4
LIMIT_BYTES = 200_000
LARGE_VALUE = "x" * 4_000
# Only the tenants that are erased have this in their names and values.
SECRET = "ada.lovelace"


class Tenant:
    """A tenant's client, and what it has been told is stored."""

    def __init__(self, prefix: str, client: AsyncClient) -> None:
        self.prefix = prefix
        self.client = client
        self.queue = client.queue(f"{prefix}jobs")
        self.values: dict[str, str] = {}
        self.job_ids: list[str] = []
        # The latest key that has two versions.
        self._changed_key = ""

    async def write(self, name: str, value: str) -> None:
        await self.client.put(self.prefix + name, value)
        self.values[self.prefix + name] = value

    async def work(self, name: str) -> None:
        await self.write(name, f"first of {name}")
        await self.write(name, f"second of {name}")
        self._changed_key = self.prefix + name
        self.job_ids.append(await self.queue.put(name))

    async def fill(self) -> None:
        async def fill_as(writer: int) -> None:
            with suppress(QuotaExceeded):
                for number in range(LIMIT_BYTES // len(LARGE_VALUE)):
                    await self.write(f"{{jobs}}/{writer}/{number}", LARGE_VALUE)
                pytest.fail(f"{self.prefix} is never refused")

        await asyncio.gather(*map(fill_as, range(WRITER_COUNT)))
        stored_bytes = sum(map(len, self.values.values()))
        assert 0.75 * LIMIT_BYTES < stored_bytes < 1.25 * LIMIT_BYTES

    async def delete_large_values(self) -> None:
        if keys := [key for key, value in self.values.items() if value == LARGE_VALUE]:
            await self.client.batch([Delete(key) for key in keys])
            self.values = {key: value for key, value in self.values.items() if key not in keys}

    async def check(self) -> None:
        assert {item.key: item.text async for item in self.client.scan(self.prefix)} == self.values
        assert (await self.queue.stats()).waiting == len(self.job_ids), self.prefix
        history = await self.client.history.versions(self._changed_key)
        assert len(history.versions) == 2, self.prefix


class SharedStore:
    """The groups of one store, of which the first is the home cluster, and its tenants."""

    def __init__(self, groups: Sequence[ProcessCluster], stack: AsyncExitStack) -> None:
        self.groups = groups
        self._stack = stack
        self.urls = [node.url for node in groups[0].nodes]
        self.admin = self._connect(ROOT_TOKEN)
        self.tenants: list[Tenant] = []
        self._random = Random(1)
        self._numbers = count()

    def _connect(self, token: str | None) -> AsyncClient:
        client = AsyncClient(self.urls, token=token, timeout=DEADLINE_S)
        self._stack.push_async_callback(client.close)
        return client

    async def run_cli(self, *arguments: object) -> None:
        variables = {"RAFTKV_TOKEN": ROOT_TOKEN, "RAFTKV_ENDPOINTS": ",".join(self.urls)}
        result = await asyncio.to_thread(CliRunner().invoke, main, [*map(str, arguments)], env=variables)
        assert result.exit_code == 0, result.output

    async def create(self) -> Tenant:
        # These numbers make prefixes that begin alike, such as t1/ and t10/.
        prefix = f"t{next(self._numbers)}/"
        while True:
            try:
                created = await self.admin.tenants.create(prefix, max_bytes=LIMIT_BYTES)
                break
            except RaftkvError as error:
                if error.outcome is not Outcome.UNKNOWN:
                    raise
        tenant = Tenant(prefix, self._connect(created.token))
        await tenant.work("plan")
        return tenant

    async def _write_until(self, is_done: asyncio.Event, tenants: Sequence[Tenant]) -> None:
        while not is_done.is_set():
            await self._random.choice(tenants).work(f"order/{self._random.getrandbits(40)}")

    async def _kill_leader(self, group: ProcessCluster) -> None:
        leader = await group.leader()
        leader.kill()
        await group.leader()
        leader.start()
        await group.until_caught_up(leader)

    async def _create_fill_and_erase(self, tenant: Tenant, group: ProcessCluster) -> None:
        """Kill the leader of ``group`` while tenants are created and filled, and again during an erasure."""
        await tenant.work(SECRET)
        _, _, new = await asyncio.gather(tenant.fill(), self._kill_leader(group), self.create())
        await new.fill()
        async with new.client.lock(f"{new.prefix}lock"):
            await asyncio.gather(self.admin.tenants.erase(tenant.prefix), self._kill_leader(group))
        self.tenants.append(new)
        with pytest.raises(Unauthenticated):
            await tenant.client.get(f"{tenant.prefix}plan")
        for prefix in list_key_prefixes(tenant.prefix):
            assert not [item async for item in self.admin.scan(prefix)]

    async def run_round(self) -> None:
        """Change some tenants while the first ones write, and then check all that remain."""
        is_done = asyncio.Event()
        erased = [self.tenants.pop(1) for _ in self.groups]
        writing = self.tenants[: TENANT_COUNT - 10]
        async with asyncio.TaskGroup() as tasks:
            for writer in range(WRITER_COUNT):
                tasks.create_task(self._write_until(is_done, writing[writer::WRITER_COUNT]))
            for tenant, group in zip(erased, self.groups, strict=True):
                await self._create_fill_and_erase(tenant, group)
            is_done.set()
        for tenant in self.tenants:
            await tenant.check()
        assert {user.name for user in await self.admin.users.list()} == {each.prefix for each in self.tenants}
        await self.groups[0].until(lambda: not self._find_files_with_secret(), "no file has the secret")

    def _find_files_with_secret(self) -> list[Path]:
        found = []
        for path in (
            path for group in self.groups for node in group.nodes for path in node.data_dir.rglob("*")
        ):
            # A node may delete the file meanwhile.
            with suppress(OSError):
                if SECRET.encode() in path.read_bytes():
                    found.append(path)
        return found

    async def restore(self, backup: Path) -> None:
        """Back up the store, and restore all nodes from that, at the same addresses."""
        await self.run_cli("backup", backup)
        for number, group in enumerate(self.groups, 1):
            for node in group.nodes:
                node.kill()
                node.data_dir = node.data_dir.with_name(f"{node.name}-restored")
                options = ("--data-dir", node.data_dir, "--id", node.name, "--cluster", node.cluster)
                await self.run_cli(
                    "restore", backup, *options, *["--group", f"g{number}"] * (len(self.groups) > 1)
                )
        for group in self.groups:
            for node in group.nodes:
                node.start()
            # The confirmation refuses a group that is still starting.
            for node in group.nodes:
                await group.until_serving(node)
                await group.until_caught_up(node)
        if len(self.groups) > 1:
            await self.run_cli("shards", "confirm", "--replace")


@pytest.mark.parametrize("group_count", [1, 2])
async def test_tenants_keep_their_data_while_others_are_created_filled_and_erased(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, group_count: int
) -> None:
    (token_file := tmp_path / "root.token").write_text(ROOT_TOKEN)
    monkeypatch.setenv(TOKEN_VARIABLE, ROOT_TOKEN)
    async with AsyncExitStack() as stack:
        groups = []
        for number in range(group_count):
            (directory := tmp_path / f"group{number}").mkdir()
            cluster = launch_cluster(directory, options=("--root-token-file", str(token_file)))
            groups.append(await stack.enter_async_context(cluster))
        store = SharedStore(groups, stack)
        if group_count > 1:
            await store.run_cli(
                "shards", "add", "g2", ",".join(node.url for node in groups[1].nodes), "--yes"
            )
            await store.run_cli("shards", "rebalance")
        for _ in range(TENANT_COUNT):
            store.tenants.append(await store.create())
        await store.run_round()

        await store.restore(tmp_path / "backup.snap")
        with pytest.raises(QuotaExceeded):
            await store.tenants[-1].write("{jobs}/more", LARGE_VALUE * 10)
        # A restored store has no history, so each tenant needs a new key with one. The full ones make room.
        for tenant in store.tenants:
            await tenant.delete_large_values()
            await tenant.work("restored")
        await store.run_round()
