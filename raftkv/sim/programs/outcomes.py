"""Checks that a write which a client has reported as ``not_applied`` is never applied, before or later.

A write is known by the idempotency key that its client has generated. Keys of programs are left out, because
a program may use such a key again for another try.
"""

from __future__ import annotations

from raftkv.errors import RaftkvError
from raftkv.sim.programs.conditions import FailableRun, RunFailure, summarize_error
from raftkv.state_machine.idempotency.numbered_keys import NumberedKey


class WriteOutcomeChecker:
    def __init__(self, run: FailableRun) -> None:
        self._run = run
        self._applied: set[NumberedKey] = set()

        # Each of these writes has the text that says who was told what.
        self._not_applied: dict[NumberedKey, str] = {}

    def record_applied(self, key: NumberedKey) -> None:
        """Records that the write has changed the store."""
        self._applied.add(key)
        self._check_outcome(key)

    def record_not_applied(self, key: NumberedKey, process: str, error: RaftkvError) -> None:
        """Records that the write has raised ``error``, whose outcome is ``not_applied``."""
        self._not_applied[key] = f"{process} got {summarize_error(error)}"
        self._check_outcome(key)

    def _check_outcome(self, key: NumberedKey) -> None:
        if key in self._applied and key in self._not_applied:
            text = f"{self._not_applied[key]}. Its outcome is not_applied, but the write was applied"
            self._run.fail(RunFailure("outcome", f"{text}. This is a bug in raftkv: please report it"))
