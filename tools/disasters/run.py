"""One run: the plan that a seed gives, its events, and the repair.

The plan is deterministic. The nodes' timing isn't, so a replay may differ.
"""

import gc
import importlib
import os
import pkgutil
import random
import signal
import subprocess
import sys
import traceback
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, NoReturn

import msgspec

from tools.disasters.events import WEIGHTS, Events
from tools.disasters.judge import FAULTS, Judge
from tools.disasters.lab import Lab
from tools.disasters.operator import Operator
from tools.disasters.procedures import Procedures

_TIME_LIMIT_S = 300
_PRELOADED_PACKAGES = ("server", "api", "cli.node", "cli.admin", "cli.backup", "client", "backup")

# A run is the first process of its own namespaces, so its nodes, mounts and network end with it.
_ISOLATION = ("setpriv", "--pdeathsig=KILL", "unshare", "--net", "--pid", "--mount-proc", "--kill-child")


class PlannedEvent(NamedTuple):
    name: str
    # Determines the details, so that they stay the same if other events are dropped.
    seed: int


class Plan(NamedTuple):
    seed: int
    size: int
    # "compose" or "static": see ``Lab``.
    style: str
    events: list[PlannedEvent]
    # Whether machines without power return "before" the repair, "after" it, or "never".
    power_returns: str

    def __str__(self) -> str:
        names = " ".join(event.name for event in self.events)
        return f"seed {self.seed}: {self.size} nodes, {self.style}, {names}"

    def keep_events(self, positions: Sequence[int]) -> Plan:
        return self._replace(events=[event for index, event in enumerate(self.events) if index in positions])


class Result(msgspec.Struct):
    # The operator's steps.
    steps: list[str]
    # A description of each finding, by its name in ``FAULTS``, ``LIMITS`` or ``NOTES``.
    findings: dict[str, str]

    @property
    def faults(self) -> set[str]:
        return self.findings.keys() & FAULTS.keys()


def make_plan(seed: int, event_names: Sequence[str] = ()) -> Plan:
    """Return the plan of ``seed``, with ``event_names`` instead of its own events if there are any."""
    rng = random.Random(seed)
    size = rng.choice([3, 3, 5])
    style = rng.choice(["compose", "static"])
    power_returns = rng.choice(["before", "after", "never"])
    names = rng.choices(list(WEIGHTS), list(WEIGHTS.values()), k=rng.choice([1, 2, 2, 3, 3, 4]))
    events = [PlannedEvent(name, rng.getrandbits(32)) for name in event_names or names]
    return Plan(seed, size, style, events, power_returns)


def run_isolated(plan: Plan, directory: Path) -> Result:
    """Play ``plan`` in another process. The story and the nodes' logs go to ``directory``."""
    directory.mkdir(parents=True)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAFTKV")}
    process = subprocess.run(
        [*_ISOLATION, sys.executable, "-m", "tools.disasters.run", str(directory)],
        input=msgspec.json.encode(plan),
        capture_output=True,
        env=environment,
        check=False,
    )
    if process.returncode:
        return Result([], {"tool_error": process.stderr.decode(errors="replace")})
    return msgspec.json.decode(process.stdout, type=Result)


def _play(plan: Plan, directory: Path) -> Result:
    """Run ``plan`` in this process, which must have its own namespaces."""

    def on_alarm(*_: object) -> NoReturn:
        raise RuntimeError(f"the run took more than {_TIME_LIMIT_S} s")

    signal.signal(signal.SIGALRM, on_alarm)
    signal.alarm(_TIME_LIMIT_S)
    lab = Lab(directory, is_compose=plan.style == "compose")
    judge = Judge(lab)
    procedures = Procedures(lab, judge)
    operator = Operator(lab, judge, procedures, plan.size)
    lab.narrate(f"{plan}; power returns: {plan.power_returns}")

    def cause(event: PlannedEvent, rng: random.Random) -> None:
        description = getattr(Events(lab, judge, procedures, rng), event.name)()
        lab.narrate(f"EVENT {event.name} {description}")

    try:
        _start_cluster(lab, judge, plan.size)
        procedures.take_backup()
        for event in plan.events:
            rng = random.Random(event.seed)
            _work_normally(lab, judge, takes_snapshot=rng.random() < 0.4)
            cause(event, rng)
            # Long enough for nothing, for an election, or for ``--add-self``.
            lab.sleep(rng.choice([0.3, 2, 2, 9]))
        judge.write(lab.running)
        power_on = PlannedEvent("power_on", plan.seed)
        if plan.power_returns == "before":
            cause(power_on, random.Random(plan.seed))
        if operator.try_repair() and plan.power_returns == "after" and lab.powered != lab.production:
            cause(power_on, random.Random(plan.seed))
            operator.try_repair()
    except Exception:
        judge.record("tool_error", traceback.format_exc())
    return Result(operator.steps, judge.findings)


def _start_cluster(lab: Lab, judge: Judge, size: int) -> None:
    machines = [lab.add_machine() for _ in range(size)]
    for machine in machines:
        machine.cluster = lab.list_addresses(machines)
        machine.joins = lab.is_compose
        machine.adds_self = lab.is_compose
    lab.start(*machines)
    while len(judge.write(machines, "2s")) < size:
        lab.sleep(0.3)


def _work_normally(lab: Lab, judge: Judge, *, takes_snapshot: bool) -> None:
    """Take an image of each volume, and then write some keys that the images lack."""
    for machine in lab.powered:
        machine.images.append(lab.take_image(machine))
    if judge.write(lab.running) and takes_snapshot:
        lab.request(lab.running, "POST", "/v1/snapshot?timeout=2s")
    for _ in range(3):
        judge.write(lab.running, "200ms")


def _preload_raftkv() -> None:
    """Import what the forked nodes and commands need."""
    for name in _PRELOADED_PACKAGES:
        package = importlib.import_module(f"raftkv.{name}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            with suppress(ImportError):
                importlib.import_module(module.name)
    gc.freeze()


def _main() -> None:
    _preload_raftkv()
    result = _play(msgspec.json.decode(sys.stdin.read(), type=Plan), Path(sys.argv[1]))
    sys.stdout.buffer.write(msgspec.json.encode(result))


if __name__ == "__main__":
    _main()
