"""Checks that a write reported as ``not_applied`` is never applied, either before or after the report.

Writes are identified by their client-generated idempotency keys (numbered keys). Keys supplied by the user's
program aren't tracked, because the program may reuse such a key for a retry.
"""

from raftkv.errors import RaftkvError
from raftkv.protocol.numbered_keys import SequencedKey
from raftkv.sim.programs.conditions import FailureReporter, RunFailure, summarize_error


class WriteOutcomeChecker:
    """Fails the run if the same write is recorded as both applied and not applied."""

    def __init__(self, run: FailureReporter) -> None:
        self._run = run
        self._applied: set[SequencedKey] = set()

        # For each write, a description of the error and the process that received it.
        self._not_applied_reports: dict[SequencedKey, str] = {}

    def record_applied(self, key: SequencedKey) -> None:
        """Record that the write changed the store."""
        self._applied.add(key)
        self._fail_if_outcomes_conflict(key)

    def record_not_applied(self, key: SequencedKey, process: str, error: RaftkvError) -> None:
        """Record that the write raised ``error``, whose outcome is ``not_applied``."""
        self._not_applied_reports[key] = f"{process} got {summarize_error(error)}"
        self._fail_if_outcomes_conflict(key)

    def _fail_if_outcomes_conflict(self, key: SequencedKey) -> None:
        if key in self._applied and key in self._not_applied_reports:
            text = f"{self._not_applied_reports[key]}. Its outcome is not_applied, but the write was applied"
            self._run.fail(RunFailure("outcome", f"{text}. This is a bug in raftkv: please report it"))
