"""The phases of a soak run: startup on the last release, upgrade, event cycles, and final checks."""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from datetime import datetime
from pathlib import Path
from typing import Any

import aiohttp

from raftkv import AsyncClient, Put, __version__, backup
from raftkv.launcher import HOST, PROGRAM, reserve_ports
from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL
from tools.bench.common.document import describe_environment
from tools.bench.common.harness import echo
from tools.e2e.builds import Build, check_logs
from tools.e2e.clients.shop_program import ARTICLES, NAME, ORDERS, PRICE
from tools.e2e.programs import ProgramRunner
from tools.e2e.soak.idempotency import KeyUsage, check_no_new_keys
from tools.e2e.soak.samples import (
    Cycle,
    Event,
    RunSummary,
    Sample,
    append_record,
    connected_ports,
    read_resource_usage,
)
from tools.e2e.soak.shop import BACKUP, LONG_LIVED_PROCESSES, QUEUE, REDEPLOYED_PROCESSES, Shop
from tools.e2e.soak.site import SoakDeployment
from tools.e2e.web_servers import WEBSOCKET_CALLS_METRIC, sum_cluster_metric
from tools.harness import access
from tools.harness.cluster import HarnessNode, ProcessCluster
from tools.harness.metrics import sum_metric
from tools.harness.waiting import DEADLINE_S

CYCLES = 5

# A lower bound on the log growth that the shop causes.
_LOG_BYTES_PER_S = 2_000

# The capacity of a node's watch event cache.
_CACHED_EVENTS = 4_096

# The maximum backup lag on a busy machine while the nodes are available.
_MAX_LAG_S = 15


class SoakDurations:
    """Durations derived from the run's total length. The comments give the values for a one-hour run."""

    def __init__(self, minutes: float) -> None:
        self.total_s = 60 * minutes

        # 3 minutes on the old build, and 15 seconds with a full disk.
        self.old_build_s = self.total_s / 20
        self.full_disk_s = self.total_s / 240

        # Retention: 4 minutes for history, and 7.5 minutes for the backup.
        self.history_s = round(self.total_s / 15)
        self.backup_s = round(self.total_s / 8)

        # 5 seconds between samples.
        self.sample_s = max(1.0, self.total_s / 720)

    @property
    def node_options(self) -> tuple[str, ...]:
        log_bytes = self.history_s * _LOG_BYTES_PER_S
        return (
            *("--archive-retention", f"{self.history_s}s", "--history-retention", f"{self.history_s // 4}s"),
            *("--snapshot-bytes", str(log_bytes), "--snapshot-margin-bytes", str(log_bytes)),
            *("--segment-bytes", str(log_bytes // 2), "--scrub-interval", f"{self.history_s}s"),
        )

    @property
    def backup_options(self) -> tuple[str, ...]:
        return "--retain", f"{self.backup_s}s", "--every", f"{self.backup_s // 3}s"


class SoakRun:
    """The steps of a run. Each raises ``AssertionError`` if a check fails."""

    def __init__(self, directory: Path, samples: Path, periods: SoakDurations, stack: AsyncExitStack) -> None:
        """Set up a run that appends records to ``samples``. All processes stop when ``stack`` closes."""
        self._old = Build.from_last_release()
        self._new = Build.from_checkout()
        self._samples = samples
        self._periods = periods
        self._site = site = SoakDeployment(directory, periods.node_options, stack)
        self._cluster = site.cluster
        self._shop = Shop(directory, {"RAFTKV_ENDPOINTS": site.url, "RAFTKV_CA": str(site.ca)}, stack)
        token = os.environ[access.TOKEN_VARIABLE]
        self._admin = AsyncClient(site.url, ca=site.ca, token=token, timeout=DEADLINE_S, learn=False)
        stack.push_async_callback(self._admin.close)
        self._backups = directory / "backups"
        self._backup_metrics = ""
        self._price = 0
        self._keys_at_upgrade: dict[str, KeyUsage] = {}
        self._successors_at_upgrade = 0
        self._started_s = time.monotonic()

    async def run(self) -> None:
        await self._start()
        try:
            async with asyncio.TaskGroup() as tasks:
                sampling = tasks.create_task(self._sample_loop())
                await asyncio.sleep(self._periods.old_build_s)
                await self._upgrade()
                await self._fill_event_cache()
                await self._run_cycles()
                sampling.cancel()
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        await self._stop_and_verify()

    @property
    def _now_s(self) -> float:
        return time.monotonic() - self._started_s

    def _log_step(self, text: str) -> None:
        minutes, seconds = divmod(int(self._now_s), 60)
        echo(f"{minutes:3}:{seconds:02}  {text}")

    def _record_event(self, event: str) -> None:
        append_record(self._samples, Event(self._now_s, event))
        self._log_step(event)

    async def _start(self) -> None:
        self._log_step(f"start on {self._old.name}")
        await self._site.start(self._old)
        await self._site.check_auth_required()
        await self._shop.create_users(self._admin)
        await self._admin.put(PRICE, str(self._price))
        self._backups.mkdir()
        await self._start_backup(self._old)
        for name in (*LONG_LIVED_PROCESSES, *REDEPLOYED_PROCESSES):
            await self._shop.start(name, self._old)
        await self._until_working()

    async def _start_backup(self, build: Build) -> None:
        address = f"{HOST}:{reserve_ports(1)[0]}"
        options = ("--follow", str(self._backups), "--metrics-listen", address, *self._periods.backup_options)
        await self._shop.start(BACKUP, build, options)
        self._backup_metrics = f"http://{address}/metrics"

        async def has_copied() -> bool:
            return await self._backup_metric("raftkv_backup_read_back_bytes_total") > 0

        await self._until(has_copied, "the backup's first objects")

    async def _upgrade(self) -> None:
        async def has_new_level() -> bool:
            return {status["level"] for status in await self._fetch_statuses()} == {FEATURE_LEVEL}

        self._record_event("node upgrade")
        for node in self._cluster.nodes:
            await self._site.restart(node, self._new)
            await self._until_working()
        await self._until(has_new_level, f"the feature level {FEATURE_LEVEL} on all nodes")
        await self._until_working()

        self._record_event("client upgrade")
        for names in (LONG_LIVED_PROCESSES, REDEPLOYED_PROCESSES):
            await self._deploy(*names)

        # Two backup processes may share a directory. Overlapping them avoids a gap in coverage.
        old_backup = self._shop.running[BACKUP]
        await self._start_backup(self._new)
        await old_backup.stop()

        self._keys_at_upgrade = await self._fetch_key_usage()
        self._successors_at_upgrade = self._shop.count_successors()
        self._log_step(
            f"{self._successors_at_upgrade} jobs were replaced while running, "
            f"and {self._keys_at_upgrade[self._site.long_lived_node.name].keys} idempotency keys are stored"
        )

    async def _fill_event_cache(self) -> None:
        """Fill the watch event cache. The shop would take most of an hour, which would look like a leak."""
        writes = [Put(f"filler/{number}", "x" * 200) for number in range(ARTICLES)]
        url = f"{self._site.long_lived_node.url}/v1/watch?prefix=filler/"
        async with self._cluster.session.get(url, headers=access.get_auth_headers()) as watch:
            assert watch.status == 200, f"a watch gets {watch.status}"
            for _ in range(_CACHED_EVENTS // ARTICLES):
                await self._admin.txn().then(*writes).commit()
                seen = 0
                while seen < ARTICLES:
                    line = await watch.content.readline()
                    assert line, "a watch has ended"
                    seen += b"filler/" in line

    async def _run_cycles(self) -> None:
        """Run the event cycles, spread evenly over the remaining time. A slow machine may overrun."""
        events: dict[str, Callable[[], Awaitable[None]]] = {
            "full disk": self._fill_disk,
            "restart": self._restart_nodes,
            "new certificate": self._site.renew_certificate,
            "deployment": lambda: self._deploy(*REDEPLOYED_PROCESSES),
        }
        total_s = self._periods.total_s
        interval_s = max(total_s - self._now_s, 0.8 * total_s) / (CYCLES * len(events))
        await self._site.transfer_leadership(self._site.long_lived_node)
        for number in range(1, CYCLES + 1):
            begin_s = self._now_s
            successors = self._shop.count_successors()
            for name, event in events.items():
                next_s = self._now_s + interval_s
                self._record_event(name)
                await event()
                await self._until_working()
                await asyncio.sleep(next_s - self._now_s)
            await self._check_health()
            await self._check_history()
            assert self._shop.count_successors() > successors, "no job was replaced while it ran"
            check_no_new_keys(self._keys_at_upgrade, await self._fetch_key_usage())
            append_record(self._samples, Cycle(begin_s, self._now_s))
            self._log_step(
                f"cycle {number} of {CYCLES} has passed, after {len(self._shop.reports('order'))} orders"
            )

    async def _fill_disk(self) -> None:
        async with self._site.full_disk():
            await asyncio.sleep(self._periods.full_disk_s)

    async def _restart_nodes(self) -> None:
        """Restart each of the other nodes while it leads, then return leadership to the long-lived node.

        As the leader, the long-lived node has the most work.
        """
        for node in self._cluster.others(self._site.long_lived_node):
            await self._site.transfer_leadership(node)
            await self._site.restart(node, self._new)
        await self._site.transfer_leadership(self._site.long_lived_node)

    async def _deploy(self, *names: str) -> None:
        for name in names:
            await self._shop.stop(name)
            await self._shop.start(name, self._new)
        await self._until_working()

    async def _until_working(self) -> None:
        """Change the price. Wait until both web servers use it and every kind of work has progressed."""
        shop = self._shop
        started_s = time.time()
        self._price += 1
        await self._admin.put(PRICE, str(self._price))
        last_payments = {
            name: shop.latest_report(name, "payment") for name in shop.running if name.startswith("worker")
        }

        async def find_stalled() -> list[str]:
            prices = {name: shop.latest_report(name, "order").get("price") for name in ("web-1", "web-2")}
            stalled = [name for name, price in prices.items() if price != self._price]
            stalled += [
                name for name, last in last_payments.items() if shop.latest_report(name, "payment") == last
            ]
            stalled += [
                name
                for name in (*LONG_LIVED_PROCESSES, *REDEPLOYED_PROCESSES)
                if not shop.latest_report(name, "health")
            ]
            due_times = [
                shop.latest_report(name, "run").get("due_s", 0) for name in ("scheduler-1", "scheduler-2")
            ]
            return stalled if max(due_times) >= started_s else [*stalled, "the schedule"]

        await self._shop.until_no_problems(find_stalled, "these don't work")

    async def _check_health(self) -> None:
        """Check that no warning remains, no process has logged an error, and clients use the proxy."""

        async def warnings() -> list[str]:
            problems = list((await self._site.fetch_warnings()).values())
            for name in (*LONG_LIVED_PROCESSES, *REDEPLOYED_PROCESSES):
                problems += [
                    f"{name} retries {operation}"
                    for operation in self._shop.latest_report(name, "health")["background_errors"]
                ]
            if not await self._backup_metric("raftkv_backup_lag_seconds") < _MAX_LAG_S:
                problems.append("the backup lags")
            return problems

        await self._shop.until_no_problems(warnings, "warnings remain")
        self._check_logs()
        await self._site.check_auth_required()
        assert await sum_cluster_metric(self._cluster, WEBSOCKET_CALLS_METRIC), "no call has used a WebSocket"
        assert not await self._backup_metric("raftkv_backup_losses_total"), "the backup has lost objects"
        periods = await self._backup_periods()
        assert len(periods) == 1, f"the backup has gaps: {periods}"

        # Skip the backup, because it prefers the URLs that the nodes advertise.
        for name in (*LONG_LIVED_PROCESSES, *REDEPLOYED_PROCESSES):
            ports = connected_ports(self._shop.running[name].process.pid)
            assert ports.isdisjoint(node.port for node in self._cluster.nodes), f"{name} avoids the proxy"

    def _check_logs(self) -> None:
        check_logs(self._cluster)
        self._shop.check_logs()

    async def _check_history(self) -> None:
        """Check time-based retention: each node must retain a recent change and have pruned old ones."""

        def find_order_by_age(retention_factor: float) -> dict[str, Any]:
            before_s = time.time() - retention_factor * self._periods.history_s
            earlier = (order for order in self._shop.reports("order") if order["time_s"] <= before_s)
            return max(earlier, key=lambda order: order["number"])

        for node in self._cluster.nodes:
            recent = find_order_by_age(0.5)
            reply = await self._cluster.get(node, ORDERS, f"?revision={recent['revision']}")
            assert reply.raw == b"%d" % recent["number"], f"{node.name} lacks recent history: {reply.raw!r}"
            oldest = (await self._cluster.require_status(node))["archive"]["after_revision"]
            assert oldest > find_order_by_age(2)["revision"], f"{node.name} archives twice its retention"

    async def _stop_and_verify(self) -> None:
        async def find_unfinished_jobs() -> list[str]:
            stats = await self._admin.queue(NAME).stats()
            return [str(stats)] if stats.waiting + stats.delayed + stats.running + stats.dead else []

        self._log_step("stop the application, and check its data")
        names = sorted((*LONG_LIVED_PROCESSES, *REDEPLOYED_PROCESSES))
        for name in (process for process in names if not process.startswith("worker")):
            await self._shop.stop(name)
        await self._shop.until_no_problems(find_unfinished_jobs, "jobs remain")
        for name in (process for process in names if process.startswith("worker")):
            await self._shop.stop(name)
        await self._shop.stop(BACKUP)
        stored = await _fetch_all_items(self._cluster)
        self._shop.check_data({key: item["value"] for key, item in stored.items()})
        check_no_new_keys(self._keys_at_upgrade, await self._fetch_key_usage())

        async def warnings() -> list[str]:
            return list((await self._site.fetch_warnings()).values())

        await self._shop.until_no_problems(warnings, "warnings remain")
        self._check_logs()
        revision = (await self._cluster.require_status(self._site.long_lived_node))["revision"]
        self._log_step("restore the backup")
        await self._check_restore(stored)
        successors = self._shop.count_successors() - self._successors_at_upgrade
        old_keys = self._keys_at_upgrade[self._site.long_lived_node.name].keys
        figures = {
            "orders and jobs": len(self._shop.reports("order")),
            "scheduled runs": len(self._shop.reports("run")),
            "idempotency keys until the upgrade": old_keys,
            "running jobs replaced after it without a new key": successors,
            "revisions": revision,
            "restored keys": len(stored),
        }
        details = describe_environment(f"from raftkv {self._old.name} to {__version__}")
        append_record(
            self._samples,
            RunSummary(details, [self._site.long_lived_node.name, *LONG_LIVED_PROCESSES, BACKUP], figures),
        )

    async def _check_restore(self, stored: dict[str, dict[str, Any]]) -> None:
        """Check that the oldest restore point is intact, and that restoring the latest gives ``stored``."""
        ((first, _),) = await self._backup_periods()
        oldest_point = datetime.fromtimestamp(first + 1).astimezone()
        await asyncio.to_thread(backup.verify, self._backups, moment=oldest_point)
        directory = self._site.directory / "restored"
        directory.mkdir()
        restored = self._site.plan_cluster(directory)
        for node in restored.nodes:
            options = ("--id", node.name, "--data-dir", str(node.data_dir), "--cluster", node.cluster)
            await asyncio.to_thread(
                ProgramRunner(directory).run, *PROGRAM, "restore", str(self._backups), *options
            )
            node.start()
        await restored.leader()
        actual = await _fetch_all_items(restored)
        wrong = sorted(key for key in actual.keys() | stored.keys() if actual.get(key) != stored.get(key))
        assert not wrong, f"these keys differ in the restored cluster: {wrong}"
        check_logs(restored)

    async def _sample_loop(self) -> None:
        """Record samples until cancelled. Fail as soon as a client fails or a node exits unexpectedly."""
        while True:
            self._shop.check_running()
            pids = {name: program.process.pid for name, program in self._shop.running.items()}
            for node in self._cluster.nodes:
                assert not node.exit_status, f"{node.name} has failed:\n{node.log_tail(10)}"
                pids[node.name] = node.pid
            usages = {name: usage for name, pid in pids.items() if (usage := read_resource_usage(pid))}
            append_record(self._samples, Sample(self._now_s, usages, await self._fetch_retained_ranges()))
            await asyncio.sleep(self._periods.sample_s)

    async def _fetch_retained_ranges(self) -> dict[str, tuple[float, float]]:
        """Return the retained ranges of history revisions, log segment numbers and backup timestamps."""
        retained: dict[str, tuple[float, float]] = {}
        for node in self._cluster.nodes:
            status = await self._cluster.status(node)
            if status and status.get("archive"):
                retained[f"history of {node.name}"] = status["archive"]["after_revision"], status["revision"]
            if numbers := _list_segment_numbers(node):
                retained[f"log of {node.name}"] = min(numbers), max(numbers)
        if periods := await self._backup_periods():
            retained["backup"] = periods[0][0], periods[-1][1]
        return retained

    async def _backup_periods(self) -> list[tuple[float, float]]:
        """Return the start and end of each restorable period, in Unix time."""
        periods = (await asyncio.to_thread(backup.moments, self._backups))["periods"]
        return [(_parse_unix_time(period["first"]), _parse_unix_time(period["last"])) for period in periods]

    async def _backup_metric(self, name: str) -> float:
        """Return a metric of the backup process, or NaN if it isn't serving metrics yet."""
        with suppress(aiohttp.ClientConnectorError):
            async with self._cluster.session.get(self._backup_metrics) as response:
                return sum_metric(await response.text(), name)
        return float("nan")

    async def _fetch_key_usage(self) -> dict[str, KeyUsage]:
        usages = {}
        for node in self._cluster.nodes:
            await self._cluster.until_caught_up(node)
            reply = await self._cluster.request("GET", node, "/metrics")
            usages[node.name] = KeyUsage.from_metrics(reply.raw.decode())
        return usages

    async def _fetch_statuses(self) -> list[dict[str, Any]]:
        return [await self._cluster.require_status(node) for node in self._cluster.nodes]

    async def _until(self, condition: Callable[[], Awaitable[bool]], description: str) -> None:
        async def missing() -> list[str]:
            return [] if await condition() else [description]

        await self._shop.until_no_problems(missing, "this is missing")


async def _fetch_all_items(cluster: ProcessCluster) -> dict[str, dict[str, Any]]:
    """Return all items, which must be the same on all nodes.

    Worker registrations are excluded, because their leases may expire at any time.
    """
    items_per_node = [await cluster.items(node, "") for node in cluster.nodes]
    first, *others = [
        {key: item for key, item in items.items() if not key.startswith(f"{QUEUE}workers/")}
        for items in items_per_node
    ]
    assert all(items == first for items in others), "the nodes have different items"
    return first


def _list_segment_numbers(node: HarnessNode) -> list[int]:
    return [int(path.name.split("-")[1]) for path in node.data_dir.glob("wal-*.log")]


def _parse_unix_time(timestamp: str) -> float:
    return datetime.fromisoformat(timestamp).timestamp()
