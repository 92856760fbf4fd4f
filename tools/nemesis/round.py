"""One round: start a store and its clients, inject the planned faults, and check the results.

Each problem is added to ``NemesisReport.violations``, and the round continues, so that its history is
complete. All processes, mounts and network namespaces are removed at the end.
"""

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import aiohttp

from raftkv import verify
from raftkv.launcher import kill_all
from raftkv.verify import report as pictures
from raftkv.verify import write_history
from raftkv.verify.history import History, ListResult, Operation
from tools.harness.access import TOKEN_VARIABLE, get_tls_context
from tools.harness.cluster import ProcessCluster
from tools.harness.disk_faults import mount_tmpfs, unmount
from tools.harness.waiting import DEADLINE_S
from tools.nemesis import access, bank, leases, workloads
from tools.nemesis.bad_clients import MAX_CONNECTIONS
from tools.nemesis.certificates import RoundCredentials
from tools.nemesis.change_log import ChangeLog, check_history, read_change_logs
from tools.nemesis.final_state import ItemsByKey, find_lost_writes, read_final_state
from tools.nemesis.groups import StoreUnderTest
from tools.nemesis.hosts import Host, make_hosts
from tools.nemesis.http_client import kv_path
from tools.nemesis.membership import ClusterMembers
from tools.nemesis.network import Network, namespace_network, relay_network
from tools.nemesis.pause import pause
from tools.nemesis.plan import Capability, Fault, FaultWindow
from tools.nemesis.recovery import MAX_RECOVERY_S, measure_recovery
from tools.nemesis.report import NemesisReport, classify_action, classify_outcome
from tools.nemesis.request_log import PREFIX, RevisionTimes, read_requests, seen_revisions

SINGLE_KEY_PROCESSES = 2
# guards against hangs. Clients have a low priority, so a busy machine delays them
STOP_DEADLINE_S = 60.0
SMALL_DISK = "96m"
REQUESTS_FILE = "requests.jsonl"
FINAL_KEY = f"{PREFIX}the-end"
# Small segments and frequent snapshots, so that a node that was down for a while needs a snapshot.
NODE_OPTIONS = (
    *("--segment-bytes", str(256 << 10)),
    *("--snapshot-bytes", str(256 << 10), "--snapshot-margin-bytes", str(16 << 10)),
    *("--history-changes", "100000"),  # retains the whole round, which is read at the end
    *("--work-budget", "40000"),  # expensive commands run for ten slices, and then exceed the budget
    *("--max-connections", str(MAX_CONNECTIONS)),
)
VERIFY_TIMEOUT_S = 300.0

# Prefixes of violations that are based on what clients received.
HISTORY = "history: "
DATA = "data: "
UNAVAILABLE = "unavailable at the end: "
CLIENT_VIOLATIONS = (HISTORY, DATA, UNAVAILABLE, *(f"{name}: " for name in workloads.WORKLOADS))

LinePrinter = Callable[[str], None]

# Values for the nodes' --consensus option, assigned round-robin.
CONSENSUS = {"raft": ("raft",), "paxos": ("paxos",), "zab": ("zab",), "mixed": ("paxos", "raft", "zab")}


@dataclass(frozen=True, slots=True)
class RoundSettings:
    """A round's settings. ``directory`` must exist on a real disk. ``bug`` is one of ``planted.NAMES``."""

    directory: Path
    seed: int
    nodes: int
    use_namespaces: bool
    capabilities: frozenset[Capability]
    clients: int = 24
    pause_ms: float = 15.0
    bug: str | None = None
    lease_ms: int = 0  # the nodes' --leader-lease option
    consensus: str = "raft"  # a key of CONSENSUS
    groups: int = 1  # each has ``nodes`` nodes
    secure: bool = False  # with users, TLS, and certificates that are replaced after each window


async def run_round(
    settings: RoundSettings, windows: Sequence[FaultWindow], print_line: LinePrinter
) -> NemesisReport:
    report = NemesisReport()
    probes: History = []
    directory = settings.directory
    async with _open_store(settings) as (store, certificates):
        store.mark_joined(store.start_group())
        home = store.clusters[0]
        requests = [await bank.create_accounts(home)]
        tokens = await access.create_users(home) if settings.secure else {}
        while len(store.groups) < settings.groups:
            await store.add_group()
        processes = plan_client_processes(settings, tokens)
        started = time.monotonic()
        async with running_clients(processes, store, report):
            for window in windows:
                print_line(await run_window(window, store, report, probes))
                if certificates is not None:
                    certificates.renew()
        report.seconds = time.monotonic() - started
        data, listings, log, violations = await _read_results(store.clusters)
        store.check_processes()
    report.violations += [*store.violations, *violations]
    report.violations += [f"log of {line}" for node in store.all_nodes for line in node.unexpected_output()]
    report.faults = store.injected
    report.skipped = store.skipped
    report.membership = store.membership_responses
    history = [*read_histories(process.history for process in processes), *probes, *listings]
    requests += read_requests(directory / REQUESTS_FILE)
    report.operations.update(
        (classify_action(operation.action), classify_outcome(operation)) for operation in history
    )
    report.workloads = workloads.count(requests)
    with (directory / "history.jsonl").open("w", encoding="utf-8") as file:
        file.writelines(write_history(history))
    started = time.monotonic()
    if data:
        report.violations += [f"{DATA}{line}" for line in find_lost_writes(history, data)]
        report.violations += workloads.check_responses(requests, data)
    if log is None:  # check each key independently
        history = [_without_revision(operation) for operation in history]
        verdict = verify.check(history, verify.KeyValue(), timeout_s=VERIFY_TIMEOUT_S)
    else:
        times = RevisionTimes(seen_revisions(history, requests))
        report.violations += [f"{DATA}{line}" for line in check_history(log, history, times)]
        report.violations += workloads.check(requests, log, times)
        verdict = verify.check(history, timeout_s=VERIFY_TIMEOUT_S, others=log.workload_revisions())
    report.verify_s = time.monotonic() - started
    if not verdict:
        (directory / "picture.html").write_text(pictures.render_html(history, verdict), encoding="utf-8")
        (directory / "picture.txt").write_text(pictures.render_text(history, verdict), encoding="utf-8")
        report.violations.append(f"{HISTORY}{verdict.result.value}: {verdict.reason}")
    return report


def _without_revision(operation: Operation) -> Operation:
    """Drop a list page's revision, which applies to only one group. The page becomes per-key reads."""
    result = operation.result
    return (
        replace(operation, result=replace(result, revision=None))
        if isinstance(result, ListResult)
        else operation
    )


async def _read_results(
    groups: Sequence[ProcessCluster],
) -> tuple[ItemsByKey, History, ChangeLog | None, list[str]]:
    """Wait for all leases to expire, then read the nodes' data and the change log.

    Return the data, the operations that read it, the change log, and any violations. The data is empty, or
    the change log is None, if the nodes don't provide it. A store with several groups has no change log.
    """
    home = groups[0]
    try:
        await leases.wait_until_all_expired(home)
        path = f"{kv_path(FINAL_KEY)}?timeout=10s"
        last_revision = (await home.request("PUT", home.nodes[0], path)).body["revision"]
    except (AssertionError, aiohttp.ClientError, TimeoutError, KeyError) as error:
        return {}, [], None, [f"{UNAVAILABLE}{error!r}"]
    data, operations, violations = await read_final_state(groups)
    if not data or len(groups) > 1:
        return data, operations, None, violations
    try:
        log, differences = await read_change_logs(home.nodes, last_revision)
    except AssertionError as error:
        return data, operations, None, [*violations, str(error)]
    return data, operations, log, [*violations, *(f"{DATA}{line}" for line in differences)]


async def run_window(
    window: FaultWindow, store: StoreUnderTest, report: NemesisReport, probes: History
) -> str:
    """Inject and repair all faults, measure the recovery, and pause. Return a summary."""
    started = time.monotonic()
    injected: list[str] = []

    async def inject(fault: Fault) -> None:
        await pause(max(0.0, started + fault.start_s - time.monotonic()))
        try:
            affected = await store.inject(fault)
        except (AssertionError, TimeoutError) as error:
            report.violations.append(f"{fault}: {error}")
            return
        if affected is not None:
            injected.append(f"{fault.kind} {affected}")

    async with asyncio.TaskGroup() as group:
        for fault in window.faults:
            group.create_task(inject(fault))
    store.check_processes()
    store.log.write("all faults repaired")
    recovery = await measure_recovery([cluster.nodes for cluster in store.clusters], probes)
    store.log.write(f"recovered: {recovery}")
    load = os.getloadavg()[0]
    report.recoveries.append(recovery)
    report.loads.append(load)
    if not recovery.ok:
        report.violations.append(
            f"recovery took longer than {MAX_RECOVERY_S:g} s: {recovery}; load average {load:.1f}"
        )
    await pause(window.quiet_period_s)
    return (
        f"  {', '.join(injected)}; recovered after {recovery.cluster_s:.2f} s,"
        f" all running nodes after {max(recovery.responses_s):.2f} s"
    )


@asynccontextmanager
async def _open_store(
    settings: RoundSettings,
) -> AsyncIterator[tuple[StoreUnderTest, RoundCredentials | None]]:
    """Create the hosts and the network, and yield an empty store with its certificates. Start no nodes."""
    directory = settings.directory
    # A group has a spare host, and a sharded store has spare hosts for another group.
    size = settings.nodes + 1
    hosts = make_hosts(directory, size * (settings.groups + 1 if settings.groups > 1 else 1))
    slots = [hosts[first : first + size] for first in range(0, len(hosts), size)]
    module = ("raftkv",) if settings.bug is None else ("tools.nemesis.planted", settings.bug)
    options = (*NODE_OPTIONS, "--leader-lease", f"{settings.lease_ms}ms")
    async with AsyncExitStack() as stack:
        # Two small disks per group, because one host is usually unused, and members move between hosts.
        can_mount = Capability.MOUNT in settings.capabilities
        small_disks = [host for slot in slots for host in slot[-2:] if can_mount]
        for host in small_disks:
            host.disk = directory / f"small-{host.name}"
            assert mount_tmpfs(host.disk, SMALL_DISK) is None
            stack.callback(unmount, host.disk)
        network: Network
        if settings.use_namespaces:
            network = await stack.enter_async_context(namespace_network(f"nm{os.getpid()}", hosts))
        else:
            network = await stack.enter_async_context(relay_network(hosts))
        certificates = stack.enter_context(RoundCredentials(directory, hosts)) if settings.secure else None

        def make_members(hosts: Sequence[Host], prefix: str) -> ClusterMembers:
            members = ClusterMembers(directory, hosts, options, CONSENSUS[settings.consensus], prefix)
            members.certificates = certificates
            members.create_cluster(settings.nodes, module)
            return members

        connector = aiohttp.TCPConnector(limit=0, ssl=get_tls_context() or True)
        session = aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(DEADLINE_S))
        await stack.enter_async_context(session)
        store = StoreUnderTest(
            slots,
            network,
            session,
            directory,
            seed=settings.seed,
            small_disks=small_disks,
            make_members=make_members,
        )
        stack.callback(lambda: kill_all(store.all_nodes))
        yield store, certificates


@dataclass(frozen=True, slots=True)
class ClientProcess:
    module: str
    options: Mapping[str, str]
    history: Path
    token: str  # empty if the store isn't secured

    @property
    def log(self) -> Path:
        return self.history.with_suffix(".err")


def plan_client_processes(settings: RoundSettings, tokens: Mapping[str, str]) -> list[ClientProcess]:
    """Describe the client processes to start. In a secured store, ``tokens`` maps users to tokens."""
    directory = settings.directory
    seed = str(settings.seed)
    token = tokens.get(access.WORKER, "")
    clients = str(max(1, settings.clients // SINGLE_KEY_PROCESSES))
    options = {"--seed": seed, "--pause-ms": str(settings.pause_ms), "--clients": clients}
    processes = [
        ClientProcess(
            "tools.nemesis.single_key",
            {"--name": f"c{number}", **options},
            directory / f"clients-{number}.jsonl",
            token,
        )
        for number in range(SINGLE_KEY_PROCESSES)
    ]
    options = {"--seed": seed, "--requests": str(directory / REQUESTS_FILE), "--groups": str(settings.groups)}
    if tokens:
        options |= {"--admin-token": os.environ[TOKEN_VARIABLE], "--guest-token": tokens[access.GUEST]}
    return [
        *processes,
        ClientProcess("tools.nemesis.workloads", options, directory / "workloads.jsonl", token),
    ]


@asynccontextmanager
async def running_clients(
    clients: Sequence[ClientProcess], store: StoreUnderTest, report: NemesisReport
) -> AsyncIterator[None]:
    """Run client processes, and notify them of membership changes. At the end, let them finish."""
    with ExitStack() as stack:
        processes: list[asyncio.subprocess.Process] = []

        def addresses() -> str:
            return ",".join(f"{node.host}:{node.port}" for node in store.members)

        def notify() -> None:
            for process in processes:
                assert process.stdin is not None
                process.stdin.write(f"{addresses()}\n".encode())

        for client in clients:
            options = {"--nodes": addresses(), "--history": str(client.history), **client.options}
            command = [
                sys.executable,
                "-m",
                client.module,
                *(arg for option in options.items() for arg in option),
            ]
            log = stack.enter_context(client.log.open("wb"))
            # NB: not a new session. Linux may share the cores equally among sessions, whatever the niceness
            # of their processes ("autogroup" in sched(7)).
            process = await asyncio.create_subprocess_exec(
                *command,
                env={**os.environ, TOKEN_VARIABLE: client.token},
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                process_group=0,
            )
            processes.append(process)
            stack.callback(_kill_process_group, process)
        store.on_change = notify
        yield
        store.on_change = lambda: None
        for process, client in zip(processes, clients, strict=True):
            assert process.stdin is not None
            process.stdin.close()
            code = await asyncio.wait_for(process.wait(), STOP_DEADLINE_S)
            if code:
                output = client.log.read_text(errors="replace")
                report.violations.append(f"{client.module} exited with {code}: {output[-1000:]}")


def _kill_process_group(process: asyncio.subprocess.Process) -> None:
    """Kill the process and its children."""
    if process.returncode is None:
        os.killpg(process.pid, signal.SIGKILL)


def read_histories(files: Iterable[Path]) -> History:
    history: History = []
    for file in files:
        with file.open(encoding="utf-8") as lines:
            history += verify.read_history(lines)
    return history
