"""Checks the promises of pause, resume and trigger against a schedule's changes, in commit order.

The schedule has retries. Only a pause may cost it a run, and its stray keys must stay unchanged.
"""

import json
from datetime import datetime
from itertools import groupby
from typing import Any

from raftkv.consensus.types import InvariantViolation
from raftkv.protocol.schedules import PAUSED_KEY, RESUMED_KEY, RUNS_PREFIX, STATE_KEY, TRIGGERED_KEY
from raftkv.sim.world.world import SimWorld
from raftkv.state_machine.store.history import Change
from raftkv.state_machine.store.row import unpack_item

NAME = "report"
PREFIX = f"schedules/{{{NAME}}}/"
# An application's keys below the prefix. Their value isn't JSON.
STRAY_KEYS = tuple(PREFIX + key for key in ("cursor", "controls/notes", "runs/notes", "runs/-00000000099"))
STRAY_VALUE = b"page-7"


class ScheduleModel:
    """Follows one schedule's keys, and raises ``InvariantViolation`` if a change breaks a promise."""

    def __init__(self, world: SimWorld, interval_s: int) -> None:
        self._interval_s = interval_s
        self._probes = world.probes
        self.is_paused = False
        # For each stored trigger, the due time that it repeats, or None.
        self.triggers: list[float | None] = []
        self.ended_attempt_count = 0
        self.manual_run_count = 0
        self.scheduled_run_count = 0
        # These are Unix times.
        self.waiting_trigger_s: float | None = None
        self.failed_due_s: float | None = None
        self.handled_until_s = 0.0
        self._resumed_at_s = 0.0
        self._last_due_s = 0.0
        self._was_paused_since_last_due = False
        self._latest_record: dict[str, Any] = {}

    @property
    def is_running(self) -> bool:
        return self._latest_record.get("status") == "running"

    def record_changes(self, changes: list[Change]) -> None:
        stray_keys = {key.encode() for key in STRAY_KEYS}
        for _, key, _, row in changes:
            if key in stray_keys:
                require(row is not None and unpack_item(row).value == STRAY_VALUE, f"{key!r} is changed")
        for _, revision_changes in groupby(changes, lambda change: change[0]):
            # Key without the prefix -> new value, or None if the key was deleted.
            documents = {
                key.decode().removeprefix(PREFIX): None if row is None else json.loads(unpack_item(row).value)
                for _, key, _, row in revision_changes
                if key.startswith(PREFIX.encode()) and key not in stray_keys
            }
            self._record_transaction(documents)

    def _record_transaction(self, documents: dict[str, Any]) -> None:
        if PAUSED_KEY in documents:
            is_paused = documents[PAUSED_KEY] is not None
            require(is_paused != self.is_paused, "a second pause changes the time of the first")
            self.is_paused = is_paused
            self._was_paused_since_last_due = True
        if RESUMED_KEY in documents:
            require(PAUSED_KEY in documents, "a resume without a pause skips due times")
            self._resumed_at_s = _parse_time(documents[RESUMED_KEY]["time"])
            self._probes["schedule resumed"] += 1
        if STATE_KEY in documents:
            self.handled_until_s = documents[STATE_KEY]["last"]
        if documents.get(TRIGGERED_KEY):
            self._record_trigger(documents[TRIGGERED_KEY])

        is_trigger_consumed = TRIGGERED_KEY in documents and documents[TRIGGERED_KEY] is None
        for key, record in documents.items():
            if key.startswith(RUNS_PREFIX) and record is not None:
                if record["status"] == "running":
                    self._record_claim(record, is_trigger_consumed=is_trigger_consumed)
                else:
                    self._record_result(record)
                self._latest_record = record
        require(not is_trigger_consumed or self.waiting_trigger_s is None, "a trigger is dropped")

    def _record_trigger(self, control: dict[str, str]) -> None:
        require(self.waiting_trigger_s is None, "a trigger replaces the waiting one")
        due_s = _parse_time(control["time"])
        self.waiting_trigger_s = due_s
        if "requested" in control:
            require(due_s <= self.handled_until_s, f"{control} repeats a time that a scheduled run may get")
            self.triggers.append(due_s)
        else:
            self.triggers.append(None)

    def _record_result(self, record: dict[str, Any]) -> None:
        self.ended_attempt_count += 1
        due_s = _parse_time(record["due"])
        has_succeeded = record["status"] == "succeeded"
        if not record.get("manual"):
            self.failed_due_s = None if has_succeeded else due_s
        elif has_succeeded and self.failed_due_s is not None:
            if due_s in self.triggers and due_s >= self.failed_due_s:
                self.failed_due_s = None
                self._probes["repeated run clears a failure"] += 1
            else:
                self._probes["manual run leaves a failure"] += 1

    def _record_claim(self, record: dict[str, Any], *, is_trigger_consumed: bool) -> None:
        previous = self._latest_record
        due_s = _parse_time(record["due"])
        require(not self.is_running, f"{record} overlaps {previous}")
        if record.get("manual"):
            require(is_trigger_consumed and due_s == self.waiting_trigger_s, f"{record} consumes no trigger")
            is_repeat = self.triggers[-1] is not None
            require(is_repeat or due_s % 1 != 0, f"{record} has the time of a scheduled run")
            self._probes["due time repeated"] += is_repeat
            self.waiting_trigger_s = None
            self.manual_run_count += 1
            self._probes["manual run during a pause"] += self.is_paused
            return

        require(not self.is_paused, f"{record} is claimed during a pause")
        if record["attempt"] > 1 or due_s <= self._last_due_s or due_s % 1:
            is_retry = previous["due"] == record["due"] and previous["status"] != "succeeded"
            require(is_retry and not previous.get("manual"), f"{record} is a retry after {previous}")
            self._probes["retry after a pause"] += self._was_paused_since_last_due
            return

        require(due_s > self._resumed_at_s, f"{record} was due before the resume")
        if self._last_due_s and not self._was_paused_since_last_due:
            require(due_s == self._last_due_s + self._interval_s, f"a scheduled run before {record} is lost")
        self._last_due_s = due_s
        self._was_paused_since_last_due = False
        self.scheduled_run_count += 1


def require(condition: bool, problem: str) -> None:
    if not condition:
        raise InvariantViolation(f"schedule: {problem}")


def _parse_time(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()
