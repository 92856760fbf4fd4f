"""Tests for the clients and ``LocalCluster`` with real node processes, including kills and pauses."""

import asyncio
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from raftkv import AsyncClient, Client, Event, Put, QuotaExceeded
from raftkv.launcher import NodeProcess
from raftkv.testing import LocalCluster
from tools.harness.waiting import DEADLINE_S

TASKS = 8


async def find_leader(cluster: LocalCluster, client: AsyncClient) -> NodeProcess:
    return cluster.node(str((await client.cluster())["leader"]))


async def test_writes_are_applied_and_watched_exactly_once_across_leader_kill_and_pause(
    raftkv_cluster: LocalCluster, raftkv_endpoints: str
) -> None:
    """The watch starts at the first leader, so it has to fail over."""
    cluster = raftkv_cluster
    done = [0] * TASKS
    progressed = asyncio.Event()
    stop = asyncio.Event()
    async with asyncio.timeout(DEADLINE_S), AsyncClient(raftkv_endpoints, timeout=DEADLINE_S) as client:

        async def count(task: int) -> None:
            while not stop.is_set():
                await client.increment("count/n")
                done[task] += 1
                progressed.set()

        async def wait_for_increments(by: int) -> None:
            targets = [increments + by for increments in done]
            while any(increments < target for increments, target in zip(done, targets, strict=True)):
                progressed.clear()
                await progressed.wait()

        start_revision = (await client.put("count/n", "0")).revision
        victim = await find_leader(cluster, client)
        async with (
            AsyncClient(victim.url, timeout=DEADLINE_S) as other,
            client.view("count/") as view,
            other.watch(prefix="count/", from_revision=start_revision) as watch,
        ):
            events: list[Event] = [await anext(aiter(watch))]
            counting = [asyncio.create_task(count(task)) for task in range(TASKS)]
            await wait_for_increments(3)
            await asyncio.to_thread(victim.kill)
            await wait_for_increments(3)
            victim.start()
            await asyncio.to_thread(cluster.wait_ready)
            hung = await find_leader(cluster, client)
            hung.pause()
            await wait_for_increments(3)
            hung.resume()
            await asyncio.to_thread(cluster.wait_ready)
            stop.set()
            await asyncio.gather(*counting)
            total = sum(done)
            last = await client.get("count/n")
            assert last is not None
            assert int(last.text) == total
            while events[-1].revision < last.mod_revision:
                events.append(await anext(aiter(watch)))
            assert [int(event.item.text) for event in events if event.item] == list(range(total + 1))
            await view.wait_for(last.mod_revision)
            assert view["count/n"] == last


async def test_blocking_client_reads_writes_and_watches_inside_running_event_loop(
    raftkv_endpoints: str,
) -> None:
    """Notebooks use the client this way."""
    with Client(raftkv_endpoints, timeout=DEADLINE_S) as client:
        threads = [threading.Thread(target=client.increment, args=("n",)) for _ in range(TASKS)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        item = client.get("n")
        assert item is not None
        assert item.text == str(TASKS)
        with client.watch("n", from_revision=item.mod_revision) as watch:
            assert next(watch).item == item
            assert watch.poll(0.01) is None
            client.put("n", "next")
            event = watch.poll(DEADLINE_S)
            assert event is not None
            assert event.item is not None
            assert event.item.text == "next"
        assert b"".join(client.backup())
        assert client.endpoints
    client.close()
    with pytest.raises(RuntimeError, match="closed"):
        client.get("n")


def test_key_with_ttl_expires_and_leaves_no_lease(raftkv_client: Client) -> None:
    put = raftkv_client.put("k", "v", ttl=0.5)
    with raftkv_client.watch("k", from_revision=put.revision) as watch:
        assert next(watch).kind == "put"
        assert next(watch).kind == "delete"
    assert raftkv_client.leases() == ()


def test_local_cluster_clear_deletes_thousands_of_keys(
    raftkv_cluster: LocalCluster, raftkv_client: Client
) -> None:
    raftkv_client.batch([Put(str(number), "") for number in range(3_000)])
    raftkv_cluster.clear()
    assert list(raftkv_client.scan("")) == []


def test_local_cluster_nodes_do_not_import_from_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A program's ``types.py`` or ``queue.py`` must not shadow the standard library in the nodes."""
    (tmp_path / "asyncio.py").write_text("raise RuntimeError('this is no module for a node')")
    monkeypatch.chdir(tmp_path)
    with LocalCluster(nodes=1) as cluster, cluster.client(timeout=DEADLINE_S) as client:
        assert client.put("k", "v").created


@pytest.mark.parametrize("option", [("--quota-bytes", "20000"), ("--memory-bytes", "1MiB")], ids=" ".join)
def test_failing_jobs_become_dead_letters_even_when_quota_is_exhausted(option: tuple[str, str]) -> None:
    """The quota that is derived from the memory limit also counts a per-key overhead."""
    with LocalCluster(nodes=1, options=option) as cluster, cluster.client(timeout=DEADLINE_S) as client:
        queue = client.queue("full", ttl=3600, max_attempts=2)
        count = 0
        with suppress(QuotaExceeded):
            while queue.put(bytes(3000)):
                count += 1
        for _ in range(2 * count):
            queue.get().retry(0, error="ü" * 1000)
        assert len(queue.dead_letters()) == count
