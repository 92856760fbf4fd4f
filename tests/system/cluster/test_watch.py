"""Tests for watches that resume on other nodes while nodes are killed."""

import asyncio
import json
import signal
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import count, cycle, groupby
from pathlib import Path
from typing import Any

import aiohttp

from tests.support.cluster.snapshots import FREQUENT_SNAPSHOT_OPTIONS
from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster

WRITERS = 4
Changes = dict[str, str | None]  # keys with their values; None: deleted


@dataclass
class Log:
    """Acknowledged changes by revision, and those with an unknown outcome."""

    done: dict[int, Changes] = field(default_factory=dict)
    unknown: list[Changes] = field(default_factory=list)
    is_over: bool = False

    @property
    def last(self) -> int:
        return max(self.done, default=0)


@dataclass
class Watcher:
    """A watch that moves to the next node when its stream ends. ``resumed`` counts the moves."""

    cluster: ProcessCluster
    nodes: Sequence[HarnessNode]
    last_id: str | None = None
    events: list[tuple[str, dict[str, Any]]] = field(default_factory=list)
    resumed: int = -1

    async def run(self) -> None:
        for node in cycle(self.nodes):
            self.resumed += 1
            try:
                await self._read(node)
            except aiohttp.ClientError, TimeoutError:
                await asyncio.sleep(0)

    async def _read(self, node: HarnessNode) -> None:
        headers = {"Last-Event-ID": self.last_id} if self.last_id is not None else {}
        path = "/v1/watch?prefix=w/&from=1"
        async with self.cluster.session.get(node.url + path, headers=headers) as response:
            if response.status == 503:
                return
            assert response.status == 200, await response.text()
            fields: dict[str, str] = {}
            async for raw in response.content:
                line = raw.decode()
                if not line.endswith("\n"):
                    return  # the connection broke
                if line == "\n":
                    self.last_id = fields["id"]
                    if fields["event"] != "progress":
                        self.events.append((fields["event"], json.loads(fields["data"])))
                    fields = {}
                else:
                    name, _, value = line.rstrip("\n").partition(": ")
                    fields[name] = value

    @property
    def at(self) -> int:
        return self.events[-1][1]["revision"] if self.events else 0

    def seen(self) -> list[tuple[int, Changes]]:
        """The received changes, grouped by revision."""
        return [
            (revision, {data["key"]: data.get("value") for _, data in events})
            for revision, events in groupby(self.events, key=lambda event: event[1]["revision"])
        ]


async def write(cluster: ProcessCluster, log: Log, writer: int) -> None:
    """Write transactions of several keys through all nodes in turn."""
    for number in count():
        if log.is_over:
            return
        changes: Changes = {f"w/{writer}/{number % 7}": f"{writer}-{number}"}
        if number % 3 == 0:
            changes[f"w/{writer}/also"] = f"{writer}-{number}"
        if number % 7 == 6:
            changes[f"w/{writer}/3"] = None
        ops = [
            {"delete": {"key": key}} if value is None else {"put": {"key": key, "value": value}}
            for key, value in changes.items()
        ]
        node = cluster.nodes[(writer + number) % len(cluster.nodes)]
        try:
            reply = await cluster.request("POST", node, "/v1/txn", json={"if": [], "then": ops})
        except aiohttp.ClientConnectorError:
            await asyncio.sleep(0)
        except aiohttp.ClientError, TimeoutError:
            log.unknown.append(changes)
        else:
            if reply.status == 200:
                log.done[reply.body["revision"]] = changes
            elif reply.body["outcome"] == "unknown":
                log.unknown.append(changes)


async def until_progress(cluster: ProcessCluster, log: Log, watchers: list[Watcher]) -> None:
    """Wait until there are more changes, and all watchers have received them."""
    target = log.last + 30
    await cluster.until(lambda: log.last >= target, "writes make progress")
    await cluster.until(
        lambda: all(watcher.at >= target for watcher in watchers), "all watchers make progress"
    )


async def test_resumed_watches_receive_every_change_exactly_once_when_nodes_die(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, options=FREQUENT_SNAPSHOT_OPTIONS) as cluster:
        log = Log()
        nodes = cluster.nodes
        watchers = [Watcher(cluster, nodes[first:] + nodes[:first]) for first in range(3)]
        tasks = [asyncio.create_task(watcher.run()) for watcher in watchers]
        writers = [asyncio.create_task(write(cluster, log, number)) for number in range(WRITERS)]
        await until_progress(cluster, log, watchers)
        leader = await cluster.leader()
        for node in (leader, *cluster.others(leader)):
            node.signal(signal.SIGTERM if node is cluster.others(leader)[0] else signal.SIGKILL)
            await node.wait_for_exit()
            await until_progress(cluster, log, watchers)
            node.start()
            await cluster.until_caught_up(node)
        log.is_over = True
        await asyncio.gather(*writers)
        # A watcher that has received this write has received everything.
        reply = await cluster.put(await cluster.leader(), "w/end", "end")
        log.done[reply.body["revision"]] = {"w/end": "end"}
        end = reply.body["revision"]
        await cluster.until(lambda: all(watcher.at == end for watcher in watchers), "watchers are complete")
        for task in tasks:
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
        assert all(isinstance(result, asyncio.CancelledError) for result in results), results
        check(log, watchers, end)


def check(log: Log, watchers: list[Watcher], end: int) -> None:
    first, *others = [watcher.seen() for watcher in watchers]
    assert [revision for revision, _ in first] == list(range(1, end + 1)), "a revision is missing or repeated"
    assert others == [first, first], "watchers received different changes"
    resume_counts = [watcher.resumed for watcher in watchers]
    assert all(resumed >= 1 for resumed in resume_counts), resume_counts
    seen = dict(first)
    events = sum(len(changes) for changes in seen.values())
    assert [len(watcher.events) for watcher in watchers] == [events] * 3, "a key occurs twice at a revision"
    unacknowledged = [changes for revision, changes in first if revision not in log.done]
    for revision, changes in log.done.items():
        assert seen[revision].items() <= changes.items(), f"at {revision}"
        puts = {key: value for key, value in changes.items() if value is not None}
        assert puts.items() <= seen[revision].items(), f"at {revision}"
    unknown = [set(changes.items()) for changes in log.unknown]
    for changes in unacknowledged:
        assert any(set(changes.items()) <= attempted for attempted in unknown), changes
