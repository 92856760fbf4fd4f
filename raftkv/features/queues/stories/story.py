"""A job's *story*: its attempts and its outcome, derived from the history of its keys. No I/O.

Each version of ``ids/ID`` names the job's key until the next version, which is called a *stay*. The claims on
that key are the attempts. The transaction that ends the last stay gives the outcome:

| that transaction | outcome |
|---|---|
| recreates the index | ``replaced`` |
| writes ``errors/ID`` | ``dead`` |
| deletes the job, its claim and the index, in that order | ``done`` |
| deletes the job and then the index, after any claim | ``cancelled``, also by ``clear`` |
| deletes the index first, or without the job | ``deleted``, as by a prefix deletion or a rollback |

``transitions.py`` builds these transactions, and ``story_reader.py`` finds the changes.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from raftkv.archive.records import ChangeRecord
from raftkv.features.queues.failures import FailureRecord
from raftkv.features.queues.keys import JobKey
from raftkv.protocol.queues import AttemptResult, JobOutcome


class Attempt(NamedTuple):
    """One delivery of a job. Times are Unix ms, and None if they are unknown or haven't come yet."""

    # As the worker saw it. A released attempt doesn't count, so the next one has the same number.
    number: int
    result: AttemptResult
    worker: str
    # Since when the job was ready for this attempt.
    due_ms: int | None
    started_ms: int | None
    ended_ms: int | None
    failure: FailureRecord


class ReconstructedStory(NamedTuple):
    """What has happened to a job. Times are as in ``Attempt``."""

    id: bytes
    # None while the job is queued or running.
    outcome: JobOutcome | None
    enqueued_ms: int | None = None
    ended_ms: int | None = None
    # The payload of a job that has ended, if it is known.
    value: bytes | None = None
    # Oldest first.
    attempts: Sequence[Attempt] = ()
    # Whether no earlier attempts are missing.
    has_all_attempts: bool = False

    @property
    def size_bytes(self) -> int:
        """The approximate size, counting only the free-text fields."""
        attempts_bytes = sum(len(attempt.worker) + attempt.failure.size_bytes for attempt in self.attempts)
        return len(self.id) + len(self.value or b"") + attempts_bytes


class PastClaim(NamedTuple):
    """A claim on a job's key. ``creation`` is None if it isn't known, and ``deletion`` while it is held."""

    creation: ChangeRecord | None
    deletion: ChangeRecord | None
    worker: str
    has_successor: bool


class Stay(NamedTuple):
    """The time that a job has spent under one key."""

    key: JobKey
    # The changes of the index. ``start`` is None if it isn't known, and ``end`` during the stay.
    start: ChangeRecord | None
    end: ChangeRecord | None
    # The latest claims, oldest first, and the number of those before them.
    claims: Sequence[PastClaim]
    omitted_claim_count: int
    # The record that was written along with ``end``.
    failure: FailureRecord | None


class Removal(NamedTuple):
    """What the transaction that ended a job's last stay has done to its keys."""

    id_index: ChangeRecord
    job: ChangeRecord | None
    claim: ChangeRecord | None
    has_dead_letter: bool


def derive_outcome(removal: Removal) -> JobOutcome:
    if not removal.id_index.is_deletion:
        return "replaced"
    if removal.has_dead_letter:
        return "dead"
    if removal.job is None or removal.id_index.position < removal.job.position:
        return "deleted"
    if removal.claim is not None and removal.job.position < removal.claim.position:
        return "done"
    return "cancelled"


def derive_attempts(stays: Sequence[Stay], outcome: JobOutcome | None) -> Iterator[Attempt]:
    """Yield the attempts in a job's latest ``stays``, oldest first."""
    # Only a stay that follows a move inherits this, as the time at which the job was due before.
    due_ms = None
    for index, stay in enumerate(stays):
        due_ms = _derive_due_ms(stay, due_ms)
        next_key = stays[index + 1].key if index + 1 < len(stays) else None
        first_number = stay.key.prior_attempts + stay.omitted_claim_count + 1
        for number, claim in enumerate(stay.claims, first_number):
            ended_ms = None if claim.deletion is None else claim.deletion.wall_ms
            ends_stay = _is_same_revision(claim.deletion, stay.end)
            failure = stay.failure if ends_stay else None
            result: AttemptResult | None
            if not ends_stay:
                result = _derive_result_within_stay(claim, stay)
            elif next_key is not None:
                result = _derive_requeue_result(number, next_key, failure)
            else:
                result = _derive_final_result(number, outcome, failure)
            if result is not None:
                started_ms = None if claim.creation is None else claim.creation.wall_ms
                yield Attempt(
                    number, result, claim.worker, due_ms, started_ms, ended_ms, failure or FailureRecord()
                )
            due_ms = None if ends_stay else ended_ms
            if claim.has_successor:
                # A later claim only starts the successor.
                return


def _derive_due_ms(stay: Stay, due_before_move_ms: int | None) -> int | None:
    """Return since when the job was ready for the first of ``stay.claims``."""
    if stay.start is None or stay.omitted_claim_count:
        return None
    if due_before_move_ms is not None:
        # A promotion comes after that time, and an operator's retry before it.
        return min(due_before_move_ms, stay.start.wall_ms)
    if stay.key.priority:
        # Only due jobs are in a priority's band.
        return stay.start.wall_ms
    return max(stay.start.wall_ms, stay.key.due_at_us // 1000)


def _is_same_revision(first: ChangeRecord | None, second: ChangeRecord | None) -> bool:
    return first is not None and second is not None and first.revision == second.revision


def _derive_result_within_stay(claim: PastClaim, stay: Stay) -> AttemptResult:
    if claim.deletion is None:
        # Only a write outside the queue's API leaves a claim behind.
        return "running" if stay.end is None else "unknown"
    # With a successor, every ending deletes only the claim (``successors.py``).
    return "replaced" if claim.has_successor else "lease_ended"


def _derive_requeue_result(number: int, next_key: JobKey, failure: FailureRecord | None) -> AttemptResult:
    if failure is not None:
        return "failed"
    if next_key.prior_attempts < number:
        return "released"
    # A full store may have had no capacity for the failure record.
    return "crashed" if next_key.prior_crashes else "failed"


def _derive_final_result(
    number: int, outcome: JobOutcome | None, failure: FailureRecord | None
) -> AttemptResult | None:
    """Return the result of the claim that ended with its job, or None if no worker was given the job."""
    assert outcome is not None
    if outcome == "replaced":
        # This claim only started the successor.
        return None
    if outcome == "dead":
        only_made_dead_letter = failure is not None and 0 < failure.attempts < number
        return None if only_made_dead_letter else "failed"
    return outcome
