"""One round: start a cluster and its clients, inject the planned faults, and check the results.

Everything that is wrong becomes a line in ``Report.violations``, and the round continues, so that its history
is complete. All processes, mounts and network namespaces are removed at the end.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import aiohttp

from raftkv import verify
from raftkv.testing.launcher import kill_all
from raftkv.verify import report as pictures
from raftkv.verify import write_history
from raftkv.verify.history import History
from tests.cluster.access import tls
from tests.cluster.disk_faults import mount_tmpfs, unmount
from tests.cluster.harness import DEADLINE_S, Cluster, Node
from tests.nemesis import bank, leases, workloads
from tests.nemesis.bad_clients import MAX_CONNECTIONS
from tests.nemesis.certificates import Certificates
from tests.nemesis.change_log import ChangeLog, check_history, read_change_logs
from tests.nemesis.fault_log import FaultLog
from tests.nemesis.final_state import Data, find_lost_writes, read_final_state
from tests.nemesis.hosts import make_hosts
from tests.nemesis.http_client import kv_path
from tests.nemesis.membership import Membership
from tests.nemesis.nemesis import Nemesis
from tests.nemesis.network import Network, namespace_network, relay_network
from tests.nemesis.pause import pause
from tests.nemesis.plan import Capability, Fault, Window
from tests.nemesis.recovery import MAX_RECOVERY_S, measure_recovery
from tests.nemesis.report import Report, kind_of, outcome_of
from tests.nemesis.request_log import PREFIX, RevisionTimes, read_requests, seen_revisions

SINGLE_KEY_PROCESSES = 2
STOP_DEADLINE_S = 15.0
SMALL_DISK = "96m"
FAULT_LOG = "faults.log"
REQUESTS = "requests.jsonl"
FINAL_KEY = f"{PREFIX}the-end"
# Small segments and frequent snapshots, so that a node that was down for a while needs a snapshot.
OPTIONS = (
    *("--segment-bytes", str(256 << 10)),
    *("--snapshot-bytes", str(256 << 10), "--snapshot-margin-bytes", str(16 << 10)),
    *("--history-changes", "100000"),  # the whole round: it is read at the end
    *("--max-connections", str(MAX_CONNECTIONS)),
)
VERIFY_TIMEOUT_S = 300.0

# Prefixes of violations that are based on what clients received.
HISTORY, DATA, UNAVAILABLE = "history: ", "data: ", "unavailable at the end: "
CLIENT_VIOLATIONS = (HISTORY, DATA, UNAVAILABLE, *(f"{name}: " for name in workloads.WORKLOADS))

Print = Callable[[str], None]

# Values of the nodes' option --consensus, in turn.
CONSENSUS = {"raft": ("raft",), "paxos": ("paxos",), "mixed": ("paxos", "raft")}


@dataclass(frozen=True, slots=True)
class Settings:
    """``directory`` must exist and be on a real disk. ``bug``: one of ``planted.NAMES``."""

    directory: Path
    seed: int
    nodes: int
    use_namespaces: bool
    capabilities: frozenset[Capability]
    clients: int = 24
    pause_ms: float = 15.0
    bug: str | None = None
    lease_ms: int = 0  # option of the nodes
    consensus: str = "raft"  # a key of CONSENSUS
    is_sharded: bool = False  # with several groups of nodes
    secure: bool = False  # with TLS, and certificates that are replaced after each window


async def run_round(settings: Settings, windows: Sequence[Window], say: Print) -> Report:
    report = Report()
    probes: History = []
    directory = settings.directory
    processes = client_processes(settings)
    async with _cluster(settings) as (cluster, nemesis):
        for node in cluster.nodes:
            nemesis.start(node)
        requests = [await bank.create_accounts(cluster)]
        started = time.monotonic()
        async with running_clients(processes, nemesis.membership, report):
            for window in windows:
                say(await run_window(window, nemesis, cluster.nodes, report, probes))
                if nemesis.membership.certificates is not None:
                    nemesis.membership.certificates.renew()
        report.seconds = time.monotonic() - started
        data, listings, log, violations = await _read_results(cluster)
        nemesis.check_processes()
    report.violations += [*nemesis.violations, *violations]
    report.violations += [
        f"log of {line}" for n in nemesis.membership.all_nodes for line in n.unexpected_output()
    ]
    report.faults, report.skipped = nemesis.injected, nemesis.skipped
    report.membership = nemesis.membership.responses
    history = [*read_histories(process.history for process in processes), *probes, *listings]
    requests += read_requests(directory / REQUESTS)
    report.operations.update((kind_of(o.action), outcome_of(o)) for o in history)
    report.workloads = workloads.count(requests)
    with (directory / "history.jsonl").open("w", encoding="utf-8") as file:
        file.writelines(write_history(history))
    started = time.monotonic()
    report.violations += [f"{DATA}{line}" for line in find_lost_writes(history, data)] if data else []
    if log is None:
        return report
    times = RevisionTimes(seen_revisions(history, requests))
    report.violations += [f"{DATA}{line}" for line in check_history(log, history, times)]
    report.violations += workloads.check(requests, log, times)
    verdict = verify.check(history, timeout_s=VERIFY_TIMEOUT_S, others=log.workload_revisions())
    report.verify_s = time.monotonic() - started
    if not verdict:
        (directory / "picture.html").write_text(pictures.page(history, verdict), encoding="utf-8")
        (directory / "picture.txt").write_text(pictures.text(history, verdict), encoding="utf-8")
        report.violations.append(f"{HISTORY}{verdict.result.value}: {verdict.reason}")
    return report


async def _read_results(cluster: Cluster) -> tuple[Data, History, ChangeLog | None, list[str]]:
    """When all leases have expired, read the nodes' data and the change log. Return them, the operations that
    this took, and violations. Data is empty, or the change log None, if the nodes don't provide it.
    """
    try:
        await leases.all_expired(cluster)
        path = f"{kv_path(FINAL_KEY)}?timeout=10s"
        last = (await cluster.request("PUT", cluster.nodes[0], path)).body["revision"]
    except (AssertionError, aiohttp.ClientError, TimeoutError, KeyError) as error:
        return {}, [], None, [f"{UNAVAILABLE}{error!r}"]
    data, operations, violations = await read_final_state(cluster)
    if not data:
        return data, operations, None, violations
    try:
        log, differences = await read_change_logs(cluster.nodes, last)
    except AssertionError as error:
        return data, operations, None, [*violations, str(error)]
    return data, operations, log, [*violations, *(f"{DATA}{line}" for line in differences)]


class Injector(Protocol):
    """``Nemesis``, or ``groups.Groups``."""

    log: FaultLog

    async def inject(self, fault: Fault) -> str | None: ...

    def check_processes(self) -> None: ...


class Members(Protocol):
    """``Membership``, or ``groups.Groups``."""

    members: list[Node]
    on_change: Callable[[], None]


async def run_window(
    window: Window, nemesis: Injector, nodes: Sequence[Node], report: Report, probes: History
) -> str:
    """Inject and repair all faults, measure the recovery, and pause. Return a summary."""
    started = time.monotonic()
    injected: list[str] = []

    async def inject(fault: Fault) -> None:
        await pause(max(0.0, started + fault.start_s - time.monotonic()))
        try:
            affected = await nemesis.inject(fault)
        except (AssertionError, TimeoutError) as error:
            report.violations.append(f"{fault}: {error}")
            return
        if affected is not None:
            injected.append(f"{fault.kind} {affected}")

    async with asyncio.TaskGroup() as group:
        for fault in window.faults:
            group.create_task(inject(fault))
    nemesis.check_processes()
    nemesis.log.write("all faults repaired")
    recovery = await measure_recovery(nodes, probes)
    nemesis.log.write(f"recovered: {recovery}")
    load = os.getloadavg()[0]
    report.recoveries.append(recovery)
    report.loads.append(load)
    if not recovery.ok:
        report.violations.append(
            f"recovery took longer than {MAX_RECOVERY_S:g} s: {recovery}; load average {load:.1f}"
        )
    await pause(window.calm_s)
    return (
        f"  {', '.join(injected)}; recovered after {recovery.cluster_s:.2f} s,"
        f" all running nodes after {max(recovery.responses_s):.2f} s"
    )


@asynccontextmanager
async def _cluster(settings: Settings) -> AsyncIterator[tuple[Cluster, Nemesis]]:
    """Create hosts, network and nodes. The nodes aren't started."""
    directory = settings.directory
    hosts = make_hosts(directory, settings.nodes + 1)
    options = (*OPTIONS, "--lease-ms", str(settings.lease_ms))
    membership = Membership(directory, hosts, options, CONSENSUS[settings.consensus])
    async with AsyncExitStack() as stack:
        # Two, because one host is usually unused, and members move from host to host.
        small_disks = hosts[-2:] if Capability.MOUNT in settings.capabilities else []
        for host in small_disks:
            host.disk = directory / f"small-{host.name}"
            assert mount_tmpfs(host.disk, SMALL_DISK) is None
            stack.callback(unmount, host.disk)
        network: Network
        if settings.use_namespaces:
            network = await stack.enter_async_context(namespace_network(f"nm{os.getpid()}", hosts))
        else:
            network = await stack.enter_async_context(relay_network(hosts))
        module = ("raftkv",) if settings.bug is None else ("tests.nemesis.planted", settings.bug)
        if settings.secure:
            membership.certificates = stack.enter_context(Certificates(directory, hosts))
        membership.create_cluster(settings.nodes, module)
        connector, timeout = (
            aiohttp.TCPConnector(limit=0, ssl=tls() or True),
            aiohttp.ClientTimeout(DEADLINE_S),
        )
        session = await stack.enter_async_context(aiohttp.ClientSession(connector=connector, timeout=timeout))
        stack.callback(kill_all, membership.all_nodes)
        cluster = Cluster(membership.members, session, directory)
        yield cluster, Nemesis(cluster, membership, network, small_disks, FaultLog(directory / FAULT_LOG))


@dataclass(frozen=True, slots=True)
class ClientProcess:
    module: str
    options: Mapping[str, str]
    history: Path

    @property
    def log(self) -> Path:
        return self.history.with_suffix(".err")


def client_processes(settings: Settings) -> list[ClientProcess]:
    directory, seed = settings.directory, str(settings.seed)
    clients = str(max(1, settings.clients // SINGLE_KEY_PROCESSES))
    options = {"--seed": seed, "--pause-ms": str(settings.pause_ms), "--clients": clients}
    processes = [
        ClientProcess(
            "tests.nemesis.single_key",
            {"--name": f"c{number}", **options},
            directory / f"clients-{number}.jsonl",
        )
        for number in range(SINGLE_KEY_PROCESSES)
    ]
    options = {"--seed": seed, "--requests": str(directory / REQUESTS)}
    return [*processes, ClientProcess("tests.nemesis.workloads", options, directory / "workloads.jsonl")]


@asynccontextmanager
async def running_clients(
    clients: Sequence[ClientProcess], membership: Members, report: Report
) -> AsyncIterator[None]:
    """Run client processes, and notify them of membership changes. At the end, let them finish."""
    with ExitStack() as stack:
        processes: list[asyncio.subprocess.Process] = []

        def addresses() -> str:
            return ",".join(f"{node.host}:{node.port}" for node in membership.members)

        def notify() -> None:
            for process in processes:
                assert process.stdin is not None
                process.stdin.write(f"{addresses()}\n".encode())

        for client in clients:
            options = {"--nodes": addresses(), "--history": str(client.history), **client.options}
            command = [sys.executable, "-m", client.module, *(p for o in options.items() for p in o)]
            log = stack.enter_context(client.log.open("wb"))
            # NB: not a new session. Linux may share the cores equally among sessions, whatever the niceness
            # of their processes ("autogroup" in sched(7)).
            process = await asyncio.create_subprocess_exec(
                *command, stdin=subprocess.PIPE, stdout=log, stderr=log, process_group=0
            )
            processes.append(process)
            stack.callback(_kill, process)
        membership.on_change = notify
        yield
        membership.on_change = lambda: None
        for process, client in zip(processes, clients, strict=True):
            assert process.stdin is not None
            process.stdin.close()
            code = await asyncio.wait_for(process.wait(), STOP_DEADLINE_S)
            if code:
                output = client.log.read_text(errors="replace")
                report.violations.append(f"{client.module} exited with {code}: {output[-1000:]}")


def _kill(process: asyncio.subprocess.Process) -> None:
    """With the processes that it has started."""
    if process.returncode is None:
        os.killpg(process.pid, signal.SIGKILL)


def read_histories(files: Iterable[Path]) -> History:
    history: History = []
    for file in files:
        with file.open(encoding="utf-8") as lines:
            history += verify.read_history(lines)
    return history
