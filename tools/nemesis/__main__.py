"""``scripts/e2e nemesis``: run rounds with random faults, and print a report."""

import argparse
import asyncio
import json
import shutil
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tools.harness.disk_faults import mount_tmpfs, probe_strace_failure, unmount
from tools.nemesis.network import NamespaceNetwork, RelayNetwork, namespace_skip_reason
from tools.nemesis.plan import (
    GROUP_FAULTS,
    REQUIRED_CAPABILITY,
    SINGLE_GROUP_FAULTS,
    Capability,
    Fault,
    FaultKind,
    FaultPlanner,
    FaultWindow,
)
from tools.nemesis.planted import NAMES
from tools.nemesis.report import NemesisReport
from tools.nemesis.round import CLIENT_VIOLATIONS, CONSENSUS, RoundSettings, run_round
from tools.nemesis.workloads import missing_coverage

ROUND_S = 120.0
MIN_ROUNDS = 2
# On a busy machine, a short run can miss a required case by chance. It then gets up to this many more rounds.
EXTRA_ROUNDS = 2
# Successive rounds cycle through these settings, unless an option overrides them.
CLUSTER_SIZES = (3, 5, 5, 3)
USE_NAMESPACES = (False, True)
SECURE = (False, True)
LEASES_MS = (200, 0, 200)  # the nodes' --leader-lease option
# Planted bugs, and the faults under which each must be detected.
SELF_TEST = {
    "reads-without-readindex": (FaultKind.ISOLATE, FaultKind.PAUSE),
    "ack-before-fsync": (FaultKind.KILL_ALL, FaultKind.KILL_ALL),
    "unknown-as-not-applied": (FaultKind.ISOLATE, FaultKind.KILL),
    "reads-without-vote": (FaultKind.ADD_MEMBER,),
    "lease-reads-without-lease": (FaultKind.ISOLATE,),
    "max-staleness-ignored": (FaultKind.ISOLATE, FaultKind.ISOLATE),
    "min-revision-ignored": (FaultKind.ISOLATE, FaultKind.ISOLATE),
    "idempotency-keys-ignored": (FaultKind.KILL,),
    "transactions-not-atomic": (FaultKind.KILL,),
    "watches-lose-events": (FaultKind.KILL,),
    "watches-repeat-events": (FaultKind.KILL,),
    "leases-expire-early": (FaultKind.KILL,),
    "keepalives-ignored": (
        FaultKind.PAUSE,
    ),  # after a restart, the node's state would differ, and it would exit
    "leases-never-expire": (FaultKind.KILL,),
    "locks-without-queue": (FaultKind.KILL,),
    "permissions-ignored": (FaultKind.KILL,),
    "moves-lose-keys": (FaultKind.MOVE_SHARD, FaultKind.MOVE_SHARD),
}
SELF_TEST_SECURED = frozenset({"permissions-ignored"})
SELF_TEST_NODES = 3
SELF_TEST_FAULT_S = 2.0
SELF_TEST_START_S = 4.0  # the client processes must have started


def print_flushed(text: str) -> None:
    print(text, flush=True)


@dataclass(slots=True)
class MachineCapabilities:
    """The fault injection capabilities of this machine, and the faults that can't be tested on it."""

    capabilities: frozenset[Capability]
    namespaces: bool
    not_tested: list[str]


def detect_capabilities(directory: Path, network: str) -> MachineCapabilities:
    """Detect which faults this machine can inject. ``network`` is the value of ``--network``."""
    reasons: dict[Capability, str] = {}
    if reason := probe_strace_failure(directory, attach=True):
        reasons[Capability.STRACE] = reason
    if reason := mount_tmpfs(directory / "mount", "1m"):
        reasons[Capability.MOUNT] = reason
    else:
        unmount(directory / "mount")
    not_tested = [
        f"{', '.join(kind for kind, needed in REQUIRED_CAPABILITY.items() if needed is capability)}: {reason}"
        for capability, reason in reasons.items()
    ]
    reason = None if network == "relays" else namespace_skip_reason()
    if reason:
        not_tested.append(f"partitions with iptables, and those between groups: {reason}")
    capabilities = frozenset({Capability.STRACE, Capability.MOUNT} - reasons.keys())
    return MachineCapabilities(capabilities, network != "relays" and not reason, not_tested)


def run_all_rounds(options: argparse.Namespace, root: Path, machine: MachineCapabilities) -> int:
    """Run all rounds and print the report. Return the exit code."""
    seconds = 60 * options.minutes
    round_count = max(MIN_ROUNDS, round(seconds / ROUND_S))
    is_sharded = options.groups > 1
    planner = FaultPlanner(
        options.seed, options.only or (list(FaultKind) if is_sharded else SINGLE_GROUP_FAULTS)
    )
    total = NemesisReport(rounds=0)
    kept_directories = []
    for number in range(round_count + EXTRA_ROUNDS):
        is_extra = number >= round_count
        if is_extra and (total.violations or not missing_coverage(total.workloads, is_sharded=is_sharded)):
            break
        directory = root / f"round-{number + 1}"
        directory.mkdir()
        settings = RoundSettings(
            directory=directory,
            seed=options.seed * 1_000 + number,
            nodes=choose_node_count(options.nodes, number, is_sharded=is_sharded),
            use_namespaces=machine.namespaces and (options.network == "netns" or USE_NAMESPACES[number % 2]),
            capabilities=machine.capabilities,
            clients=options.clients,
            pause_ms=options.pause_ms,
            bug=options.plant,
            lease_ms=LEASES_MS[number % len(LEASES_MS)],
            consensus=options.consensus,
            secure=options.secure or SECURE[number % len(SECURE)],
            groups=options.groups,
        )
        network_cls = NamespaceNetwork if settings.use_namespaces else RelayNetwork
        windows = planner.plan_round(
            settings.nodes, seconds / round_count, settings.capabilities | network_cls.capabilities
        )
        title = f"round {number + 1}" + (
            ", for cases that haven't happened" if is_extra else f" of {round_count}"
        )
        report = run_and_report_round(settings, windows, title)
        total.add(report)
        if report.violations or options.keep:
            kept_directories.append(directory)
        else:
            shutil.rmtree(directory)
    total.violations += missing_coverage(total.workloads, is_sharded=is_sharded)
    print_flushed("\n" + total.format_table(machine.not_tested))
    if options.json is not None:
        document = {"seed": options.seed, **total.to_json(), "not_tested": machine.not_tested}
        options.json.write_text(json.dumps(document, indent=2) + "\n", encoding="utf-8")
    for directory in kept_directories:
        print_flushed(
            f"Data, logs and history are in {directory} (see picture.html if the history is invalid)"
        )
    print_flushed(f"{'FAIL' if total.violations else 'PASS'} nemesis, seed {options.seed}")
    return 1 if total.violations else 0


def choose_node_count(option: str, number: int, *, is_sharded: bool) -> int:
    """Return the number of nodes per group in round ``number``. ``option`` is the value of ``--nodes``."""
    if option != "mixed":
        return int(option)
    return min(CLUSTER_SIZES) if is_sharded else CLUSTER_SIZES[number % len(CLUSTER_SIZES)]


def run_and_report_round(
    settings: RoundSettings, windows: Sequence[FaultWindow], title: str
) -> NemesisReport:
    network = "iptables" if settings.use_namespaces else "relays"
    faults = sum(len(window.faults) for window in windows)
    security = ", secured" if settings.secure else ""
    groups = f"{settings.groups} groups of " if settings.groups > 1 else ""
    print_flushed(
        f"{title}: {groups}{settings.nodes} nodes{security}, network faults by {network}, {faults} faults"
    )
    try:
        report = asyncio.run(run_round(settings, windows, print_flushed))
    except AssertionError as error:
        report = NemesisReport(violations=[f"the round was aborted: {error}"])
    print_flushed(
        f"  {report.operations.total():,} operations ({report.rate:.0f} per second),"
        f" checked in {report.verify_s:.1f} s, {len(report.violations)} violations"
    )
    for violation in report.violations:
        print_flushed(f"  VIOLATION: {violation}")
    return report


def self_test(options: argparse.Namespace, root: Path, machine: MachineCapabilities) -> int:
    """Plant one bug at a time, and check that the clients' responses reveal it. Return the exit code."""
    bugs = [options.plant] if options.plant else list(SELF_TEST)
    missed = []
    for bug in bugs:
        kinds = SELF_TEST.get(bug, (FaultKind.ISOLATE, FaultKind.KILL))
        directory = root / bug
        directory.mkdir()
        settings = RoundSettings(
            directory,
            options.seed,
            SELF_TEST_NODES,
            False,
            machine.capabilities,
            bug=bug,
            groups=1 if GROUP_FAULTS.isdisjoint(kinds) else 3,
            secure=bug in SELF_TEST_SECURED,
        )
        report = run_and_report_round(settings, [make_self_test_window(kinds)], f"bug {bug}")
        if not any(violation.startswith(CLIENT_VIOLATIONS) for violation in report.violations):
            missed.append(bug)
        shutil.rmtree(directory)
    print_flushed(f"FAIL: not found: {', '.join(missed)}" if missed else f"PASS: found {', '.join(bugs)}")
    return 1 if missed else 0


def make_self_test_window(kinds: Sequence[FaultKind]) -> FaultWindow:
    """Build a window of consecutive faults. Each targets the leader, except for ``KILL_ALL``."""
    step_s = 2 * SELF_TEST_FAULT_S
    faults = []
    for number, kind in enumerate(kinds):
        ranks = tuple(range(SELF_TEST_NODES)) if kind is FaultKind.KILL_ALL else (0,)
        start_s = SELF_TEST_START_S + number * step_s
        faults.append(Fault(kind, start_s, SELF_TEST_FAULT_S, ranks, severity=0.5, resets=False))
    return FaultWindow(tuple(faults), SELF_TEST_START_S + len(kinds) * step_s, quiet_period_s=1.0)


def parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="e2e nemesis",
        description="Inject failures into clusters of real processes, and check all responses.",
        epilog="Exit code 0: no violations. 1: violations; data, logs and histories are kept.",
    )
    parser.add_argument(
        "--minutes", type=float, default=2.0, help="total duration, in rounds of about 2 minutes (default: 2)"
    )
    parser.add_argument("--seed", type=int, default=1, help="random seed for faults and clients (default: 1)")
    parser.add_argument(
        "--nodes", choices=("3", "5", "mixed"), default="mixed", help="size of the clusters (default: mixed)"
    )
    parser.add_argument("--groups", type=int, default=1, help="number of groups to shard over (default: 1)")
    parser.add_argument(
        "--consensus",
        choices=list(CONSENSUS),
        default="raft",
        help="consensus algorithm (default: raft)",
    )
    parser.add_argument(
        "--secure",
        action="store_true",
        help="use TLS, users and tokens, and replace the certificates (default: in every second round)",
    )
    parser.add_argument(
        "--network",
        choices=("relays", "netns", "mixed"),
        default="mixed",
        help="how to inject network faults: with TCP relays, or with network namespaces and iptables, as root"
        " (default: alternate, if possible)",
    )
    parser.add_argument(
        "--only",
        type=FaultKind,
        nargs="+",
        metavar="KIND",
        help=f"inject only these faults: {', '.join(FaultKind)}",
    )
    parser.add_argument("--clients", type=int, default=24, help="clients for single keys (default: 24)")
    parser.add_argument(
        "--pause-ms", type=float, default=15.0, help="average pause between a client's requests (default: 15)"
    )
    parser.add_argument(
        "--directory", type=Path, help="where to put data; must be on a real disk (default: /var/tmp)"
    )
    parser.add_argument("--no-skips", action="store_true", help="fail if a fault can't be injected here")
    parser.add_argument("--keep", action="store_true", help="keep the data of successful rounds, too")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the report to FILE")
    parser.add_argument(
        "--plant", choices=NAMES, metavar="BUG", help=f"run nodes with a bug: {', '.join(NAMES)}"
    )
    parser.add_argument(
        "--self-test", action="store_true", help="check that all planted bugs, or only --plant, are detected"
    )
    options = parser.parse_args(arguments)
    if options.minutes <= 0 or options.clients < 1 or options.groups < 1:
        parser.error("--minutes, --clients and --groups must be positive")
    if options.groups == 1 and (kinds := GROUP_FAULTS.intersection(options.only or ())):
        parser.error(f"{', '.join(sorted(kinds))}: only with --groups 2 or more")
    return options


def main(arguments: Sequence[str] | None = None) -> int:
    options = parse_arguments(arguments)
    parent = options.directory or next((path for path in (Path("/var/tmp"),) if path.is_dir()), None)
    root = Path(tempfile.mkdtemp(prefix="raftkv-nemesis-", dir=parent))
    try:
        machine = detect_capabilities(root, options.network)
        for line in machine.not_tested:
            print_flushed(f"NOT TESTED: {line}")
        lacks_namespaces = options.network == "netns" and not machine.namespaces
        if lacks_namespaces or (options.no_skips and machine.not_tested):
            return 2
        return (self_test if options.self_test else run_all_rounds)(options, root, machine)
    except KeyboardInterrupt:
        print_flushed(f"Interrupted. Data and logs are in {root}")
        return 130
    finally:
        if not any(path.name.startswith("round-") for path in root.iterdir()):
            shutil.rmtree(root)


if __name__ == "__main__":
    sys.exit(main())
