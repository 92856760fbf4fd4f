"""Mutants of a schedule's pause and trigger, for ``table.py``. A simulation with schedulers detects them."""

from __future__ import annotations

from typing import Any

from raftkv.client.operations import Delete, Operation
from raftkv.client.recipes.schedule import ScheduleRunner
from raftkv.client.recipes.schedule_controls import ScheduleControls
from tools.job_simulations.schedule_run import simulate_schedule
from tools.mutants.mutant import Mutant, Patch


def _keep_trigger_at_claim() -> Patch:
    original = ScheduleRunner._write_unless_controls_changed

    def write(self: ScheduleRunner, leadership: Any, *operations: Operation) -> Any:
        kept = [operation for operation in operations if operation != Delete(self._trigger_key)]
        return original(self, leadership, *kept)

    return ScheduleRunner, "_write_unless_controls_changed", write


def _retry_manual_runs() -> Patch:
    original = ScheduleRunner._should_retry_run
    return (
        ScheduleRunner,
        "_should_retry_run",
        lambda self, record: original(self, record | {"is_final": False}),
    )


_PATCHES: dict[str, Patch] = {
    "schedule: a claim ignores a concurrent pause": (ScheduleControls, "unchanged", lambda _: ()),
    "schedule: a resume skips no due time": (ScheduleControls, "resumed_at_s", 0.0),
    "schedule: a claim leaves its trigger": _keep_trigger_at_claim(),
    "schedule: a manual run is retried": _retry_manual_runs(),
}
ALL = tuple(Mutant(name, (patch,), scenario=simulate_schedule) for name, patch in _PATCHES.items())
