"""``scripts/e2e nemesis``: run rounds with random faults, and print a report."""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.support.cluster.disk_faults import mount_tmpfs, unmount, why_no_strace
from tools.nemesis.network import NamespaceNetwork, RelayNetwork, why_no_namespaces
from tools.nemesis.plan import GROUP_FAULTS, ONE_GROUP, REQUIRED, Capability, Fault, Kind, Planner, Window
from tools.nemesis.planted import NAMES
from tools.nemesis.report import Report
from tools.nemesis.round import CLIENT_VIOLATIONS, Settings, run_round
from tools.nemesis.workloads import missing_coverage

ROUND_S = 120.0
MIN_ROUNDS = 2
# On a busy machine, a short run can miss a required case by chance. It then gets up to this many more rounds.
EXTRA_ROUNDS = 2
# Successive rounds cycle through these settings, unless an option overrides them.
SIZES = (3, 5, 5, 3)
USE_NAMESPACES = (False, True)
SECURE = (False, True)
LEASES_MS = (200, 0, 200)  # the nodes' --leader-lease option
# Planted bugs, and the faults under which each must be detected.
SELF_TEST = {
    "reads-without-readindex": (Kind.ISOLATE, Kind.PAUSE),
    "ack-before-fsync": (Kind.KILL_ALL, Kind.KILL_ALL),
    "unknown-as-not-applied": (Kind.ISOLATE, Kind.KILL),
    "reads-without-vote": (Kind.ADD_MEMBER,),
    "lease-reads-without-lease": (Kind.ISOLATE,),
    "max-staleness-ignored": (Kind.ISOLATE, Kind.ISOLATE),
    "min-revision-ignored": (Kind.ISOLATE, Kind.ISOLATE),
    "idempotency-keys-ignored": (Kind.KILL,),
    "transactions-not-atomic": (Kind.KILL,),
    "watches-lose-events": (Kind.KILL,),
    "watches-repeat-events": (Kind.KILL,),
    "leases-expire-early": (Kind.KILL,),
    "keepalives-ignored": (Kind.PAUSE,),  # after a restart, the node's state would differ, and it would exit
    "leases-never-expire": (Kind.KILL,),
    "locks-without-queue": (Kind.KILL,),
    "permissions-ignored": (Kind.KILL,),
    "moves-lose-keys": (Kind.MOVE_SHARD, Kind.MOVE_SHARD),
}
SELF_TEST_SECURED = frozenset({"permissions-ignored"})
SELF_TEST_NODES = 3
SELF_TEST_FAULT_S = 2.0
SELF_TEST_START_S = 4.0  # the client processes must have started


def say(text: str) -> None:
    print(text, flush=True)


@dataclass(slots=True)
class Machine:
    """The fault injection capabilities of this machine, and the faults that can't be tested on it."""

    capabilities: frozenset[Capability]
    namespaces: bool
    not_tested: list[str]


def examine_machine(directory: Path, network: str) -> Machine:
    """Detect which faults this machine can inject. ``network`` is the value of ``--network``."""
    reasons: dict[Capability, str] = {}
    if reason := why_no_strace(directory, attach=True):
        reasons[Capability.STRACE] = reason
    if reason := mount_tmpfs(directory / "mount", "1m"):
        reasons[Capability.MOUNT] = reason
    else:
        unmount(directory / "mount")
    not_tested = [
        f"{', '.join(kind for kind, needed in REQUIRED.items() if needed is capability)}: {reason}"
        for capability, reason in reasons.items()
    ]
    reason = None if network == "relays" else why_no_namespaces()
    if reason:
        not_tested.append(f"partitions with iptables, and those between groups: {reason}")
    capabilities = frozenset({Capability.STRACE, Capability.MOUNT} - reasons.keys())
    return Machine(capabilities, network != "relays" and not reason, not_tested)


def run_all(options: argparse.Namespace, root: Path, machine: Machine) -> int:
    """Run all rounds and print the report. Return the exit code."""
    seconds = 60 * options.minutes
    round_count = max(MIN_ROUNDS, round(seconds / ROUND_S))
    is_sharded = options.groups > 1
    planner = Planner(options.seed, options.only or (list(Kind) if is_sharded else ONE_GROUP))
    total = Report(rounds=0)
    kept_directories = []
    for number in range(round_count + EXTRA_ROUNDS):
        is_extra = number >= round_count
        if is_extra and (total.violations or not missing_coverage(total.workloads, is_sharded=is_sharded)):
            break
        directory = root / f"round-{number + 1}"
        directory.mkdir()
        settings = Settings(
            directory=directory,
            seed=options.seed * 1_000 + number,
            nodes=nodes_of(options.nodes, number, is_sharded=is_sharded),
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
        windows = planner.round(
            settings.nodes, seconds / round_count, settings.capabilities | network_cls.capabilities
        )
        title = f"round {number + 1}" + (
            ", for cases that haven't happened" if is_extra else f" of {round_count}"
        )
        report = run_one(settings, windows, title)
        total.add(report)
        if report.violations or options.keep:
            kept_directories.append(directory)
        else:
            shutil.rmtree(directory)
    total.violations += missing_coverage(total.workloads, is_sharded=is_sharded)
    say("\n" + total.table(machine.not_tested))
    if options.json is not None:
        document = {"seed": options.seed, **total.to_json(), "not_tested": machine.not_tested}
        options.json.write_text(json.dumps(document, indent=2) + "\n", encoding="utf-8")
    for directory in kept_directories:
        say(f"Data, logs and history are in {directory} (see picture.html if the history is invalid)")
    say(f"{'FAIL' if total.violations else 'PASS'} nemesis, seed {options.seed}")
    return 1 if total.violations else 0


def nodes_of(option: str, number: int, *, is_sharded: bool) -> int:
    """Return the number of nodes per group in round ``number``. ``option`` is the value of ``--nodes``."""
    if option != "mixed":
        return int(option)
    return min(SIZES) if is_sharded else SIZES[number % len(SIZES)]


def run_one(settings: Settings, windows: Sequence[Window], title: str) -> Report:
    network = "iptables" if settings.use_namespaces else "relays"
    faults = sum(len(window.faults) for window in windows)
    security = ", secured" if settings.secure else ""
    groups = f"{settings.groups} groups of " if settings.groups > 1 else ""
    say(f"{title}: {groups}{settings.nodes} nodes{security}, network faults by {network}, {faults} faults")
    try:
        report = asyncio.run(run_round(settings, windows, say))
    except AssertionError as error:
        report = Report(violations=[f"the round was aborted: {error}"])
    say(
        f"  {report.operations.total():,} operations ({report.rate:.0f} per second),"
        f" checked in {report.verify_s:.1f} s, {len(report.violations)} violations"
    )
    for violation in report.violations:
        say(f"  VIOLATION: {violation}")
    return report


def self_test(options: argparse.Namespace, root: Path, machine: Machine) -> int:
    """Plant one bug at a time, and check that the clients' responses reveal it. Return the exit code."""
    bugs = [options.plant] if options.plant else list(SELF_TEST)
    missed = []
    for bug in bugs:
        kinds = SELF_TEST.get(bug, (Kind.ISOLATE, Kind.KILL))
        directory = root / bug
        directory.mkdir()
        settings = Settings(
            directory,
            options.seed,
            SELF_TEST_NODES,
            False,
            machine.capabilities,
            bug=bug,
            groups=1 if GROUP_FAULTS.isdisjoint(kinds) else 3,
            secure=bug in SELF_TEST_SECURED,
        )
        report = run_one(settings, [window_of(kinds)], f"bug {bug}")
        if not any(violation.startswith(CLIENT_VIOLATIONS) for violation in report.violations):
            missed.append(bug)
        shutil.rmtree(directory)
    say(f"FAIL: not found: {', '.join(missed)}" if missed else f"PASS: found {', '.join(bugs)}")
    return 1 if missed else 0


def window_of(kinds: Sequence[Kind]) -> Window:
    """Build a window of consecutive faults. Each targets the leader, except for ``KILL_ALL``."""
    step_s = 2 * SELF_TEST_FAULT_S
    faults = []
    for number, kind in enumerate(kinds):
        ranks = tuple(range(SELF_TEST_NODES)) if kind is Kind.KILL_ALL else (0,)
        start_s = SELF_TEST_START_S + number * step_s
        faults.append(Fault(kind, start_s, SELF_TEST_FAULT_S, ranks, severity=0.5, resets=False))
    return Window(tuple(faults), SELF_TEST_START_S + len(kinds) * step_s, calm_s=1.0)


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
        choices=("raft", "paxos", "mixed"),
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
        "--only", type=Kind, nargs="+", metavar="KIND", help=f"inject only these faults: {', '.join(Kind)}"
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
        machine = examine_machine(root, options.network)
        for line in machine.not_tested:
            say(f"NOT TESTED: {line}")
        lacks_namespaces = options.network == "netns" and not machine.namespaces
        if lacks_namespaces or (options.no_skips and machine.not_tested):
            return 2
        return (self_test if options.self_test else run_all)(options, root, machine)
    except KeyboardInterrupt:
        say(f"Interrupted. Data and logs are in {root}")
        return 130
    finally:
        if not any(path.name.startswith("round-") for path in root.iterdir()):
            shutil.rmtree(root)


if __name__ == "__main__":
    sys.exit(main())
