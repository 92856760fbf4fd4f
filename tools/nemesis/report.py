"""The results of a run, as a table and as JSON."""

import os
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any

from raftkv.verify.history import Action, ConditionNotMet, Get, List, Operation
from tools.nemesis.recovery import RecoveryTimes

OUTCOMES = ("ok", "rejected", "fail", "unknown")


@dataclass(slots=True)
class NemesisReport:
    """The results of a round, or the sum of several."""

    rounds: int = 1
    operations: Counter[tuple[str, str]] = field(default_factory=Counter)  # (kind, outcome)
    faults: Counter[str] = field(default_factory=Counter)  # by kind
    skipped: Counter[str] = field(default_factory=Counter)  # by kind: the targets were busy
    workloads: Counter[str] = field(default_factory=Counter)  # see workloads.py
    membership: Counter[str] = field(default_factory=Counter)  # responses to change requests
    recoveries: list[RecoveryTimes] = field(default_factory=list)
    loads: list[float] = field(default_factory=list)  # load averages after the repairs
    seconds: float = 0.0
    verify_s: float = 0.0
    violations: list[str] = field(default_factory=list)

    def add(self, other: NemesisReport) -> None:
        for report_field in fields(self):
            setattr(
                self, report_field.name, getattr(self, report_field.name) + getattr(other, report_field.name)
            )

    @property
    def rate(self) -> float:
        """Operations per second."""
        return self.operations.total() / self.seconds if self.seconds else 0.0

    def format_table(self, not_tested: Sequence[str]) -> str:
        kinds = sorted({kind for kind, _ in self.operations})
        lines = [f"{'operations':<16}" + "".join(f"{outcome:>10}" for outcome in OUTCOMES)]
        rows = {kind: [self.operations[kind, outcome] for outcome in OUTCOMES] for kind in kinds}
        rows["total"] = [sum(column) for column in zip(*rows.values(), strict=True)] if rows else [0] * 4
        lines += [f"  {kind:<14}" + "".join(f"{n:>10,}" for n in counts) for kind, counts in rows.items()]
        lines += ["", f"{'faults':<20}{'injected':>10}{'skipped':>10}"]
        for kind in sorted(self.faults.keys() | self.skipped.keys()):
            lines.append(f"  {kind:<18}{self.faults[kind]:>10}{self.skipped[kind]:>10}")
        lines.append(f"  {'total':<18}{self.faults.total():>10}{self.skipped.total():>10}")
        lines += _format_section("workloads", self.workloads)
        lines += _format_section("membership change requests", self.membership)
        cluster_s, node_s, start_s = self._slowest_times()
        lines += [
            "",
            f"{self.rounds} rounds, {self.seconds:,.0f} s, {self.rate:.0f} operations per second",
            f"slowest of {len(self.recoveries)} recoveries: {cluster_s:.2f} s until the cluster responded,"
            f" {node_s:.2f} s until every running node did",
            f"slowest start of a process: {start_s:.2f} s, with a load average of"
            f" {max(self.loads, default=0.0):.1f} on {os.cpu_count()} cores",
            *(f"NOT TESTED: {line}" for line in not_tested),
            f"violations: {len(self.violations)}",
            *(f"  {violation}" for violation in self.violations),
        ]
        return "\n".join(lines)

    def _slowest_times(self) -> tuple[float, ...]:
        """Return the maximum cluster recovery, node recovery and process startup times, in seconds."""
        rows = [(r.cluster_s, max(r.responses_s), max(r.starts_s)) for r in self.recoveries]
        return tuple(max(times) for times in zip(*rows, strict=True)) or (0.0, 0.0, 0.0)

    def to_json(self) -> dict[str, Any]:
        """Return the report as a JSON document, with times in seconds."""
        cluster_s, node_s, start_s = self._slowest_times()
        operations: dict[str, dict[str, int]] = {}
        for (kind, outcome), count in sorted(self.operations.items()):
            operations.setdefault(kind, {})[outcome] = count
        return {
            "rounds": self.rounds,
            "seconds": round(self.seconds, 1),
            "operations": operations,
            "total_operations": self.operations.total(),
            "faults": dict(sorted(self.faults.items())),
            "total_faults": self.faults.total(),
            "skipped_faults": dict(sorted(self.skipped.items())),
            "workloads": dict(sorted(self.workloads.items())),
            "membership_changes": dict(sorted(self.membership.items())),
            "recoveries": len(self.recoveries),
            "slowest_cluster_s": round(cluster_s, 3),
            "slowest_recovery_s": round(node_s, 3),
            "slowest_start_s": round(start_s, 3),
            "load": round(max(self.loads, default=0.0), 1),
            "verify_s": round(self.verify_s, 1),
            "violations": self.violations,
        }


def _format_section(title: str, counts: Mapping[str, int]) -> list[str]:
    rows = [f"  {name:<28}{count:>10,}" for name, count in sorted(counts.items())]
    return ["", title, *rows] if rows else []


def classify_action(action: Action) -> str:
    """Return the action's row label in the operations table."""
    name = type(action).__name__.lower()
    match action:
        case Get(stale=True) | List(stale=True):
            return f"stale {name}"
        case Get() | List():
            return name
    return name if getattr(action, "condition", None) is None else f"{name} if"


def classify_outcome(operation: Operation) -> str:
    return "rejected" if isinstance(operation.result, ConditionNotMet) else operation.outcome.value
