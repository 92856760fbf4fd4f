"""The clients with real nodes that are killed and paused."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from raftkv import AsyncClient, Client, Event, Put, QuotaExceeded
from raftkv.launcher import NodeProcess
from raftkv.testing import LocalCluster
from tests.support.waiting import DEADLINE_S

TASKS = 8


async def leader_of(cluster: LocalCluster, client: AsyncClient) -> NodeProcess:
    return cluster.node(str((await client.cluster())["leader"]))


async def test_writes_are_done_once_and_watches_see_each_once_whatever_nodes_do(
    raftkv_cluster: LocalCluster, raftkv_endpoints: str
) -> None:
    """Tasks count, while the leader is killed, another is paused, and both come back; a watch, which began
    at the leader, and a view follow.
    """
    cluster = raftkv_cluster
    done = [0] * TASKS
    moved = asyncio.Event()
    stop = asyncio.Event()
    async with asyncio.timeout(DEADLINE_S), AsyncClient(raftkv_endpoints, timeout=DEADLINE_S) as client:

        async def count(task: int) -> None:
            while not stop.is_set():
                await client.increment("count/n")
                done[task] += 1
                moved.set()

        async def grown(by: int) -> None:
            least = [each + by for each in done]
            while any(each < wanted for each, wanted in zip(done, least, strict=True)):
                moved.clear()
                await moved.wait()

        begin = (await client.put("count/n", "0")).revision
        victim = await leader_of(cluster, client)
        async with (
            AsyncClient(victim.url, timeout=DEADLINE_S) as other,
            client.view("count/") as view,
            other.watch(prefix="count/", from_revision=begin) as watch,
        ):
            events: list[Event] = [await anext(aiter(watch))]
            counting = [asyncio.create_task(count(task)) for task in range(TASKS)]
            await grown(3)
            await asyncio.to_thread(victim.kill)
            await grown(3)
            victim.start()
            await asyncio.to_thread(cluster.wait_ready)
            hung = await leader_of(cluster, client)
            hung.pause()
            await grown(3)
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


async def test_the_blocking_client_works_where_a_loop_runs_already(raftkv_endpoints: str) -> None:
    """As in a notebook, and by several threads."""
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


def test_a_key_with_a_time_to_live_goes(raftkv_client: Client) -> None:
    put = raftkv_client.put("k", "v", ttl=0.5)
    with raftkv_client.watch("k", from_revision=put.revision) as watch:
        assert next(watch).kind == "put"
        assert next(watch).kind == "delete"
    assert raftkv_client.leases() == ()


def test_a_test_may_leave_many_keys_behind(raftkv_cluster: LocalCluster, raftkv_client: Client) -> None:
    raftkv_client.batch([Put(str(number), "") for number in range(3_000)])
    raftkv_cluster.clear()
    assert list(raftkv_client.scan("")) == []


def test_nodes_take_no_modules_from_where_they_are_started(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A program's own ``types.py`` or ``queue.py`` isn't theirs."""
    (tmp_path / "asyncio.py").write_text("raise RuntimeError('this is no module for a node')")
    monkeypatch.chdir(tmp_path)
    with LocalCluster(nodes=1) as cluster, cluster.client(timeout=DEADLINE_S) as client:
        assert client.put("k", "v").created


@pytest.mark.parametrize("option", [("--quota-bytes", "20000"), ("--memory-bytes", "1MiB")], ids=" ".join)
def test_a_failing_job_does_not_block_a_queue_that_has_filled_the_store(option: tuple[str, str]) -> None:
    """The quota that follows from the memory also counts some bytes for each key."""
    with LocalCluster(nodes=1, options=option) as cluster, cluster.client(timeout=DEADLINE_S) as client:
        queue = client.queue("full", ttl=3600, max_attempts=2)
        count = 0
        with suppress(QuotaExceeded):
            while queue.put(bytes(3000)):
                count += 1
        for _ in range(2 * count):
            queue.get().retry(0, error="ü" * 1000)
        assert len(queue.dead_letters()) == count
