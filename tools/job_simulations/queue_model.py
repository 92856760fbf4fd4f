"""A model of the queue guarantees. It observes every store change, and the clients' requests and results.

The model ignores ``later/`` and ``workers/`` keys. Job ids are unique within a run.
"""

import json
import re
from dataclasses import dataclass, field
from itertools import groupby
from math import inf

from raftkv import AsyncJob
from raftkv.consensus.types import InvariantViolation
from raftkv.sim.node.server import EPOCH_MS
from raftkv.sim.world.world import SimWorld
from raftkv.state_machine.store.history import Change
from raftkv.state_machine.store.row import unpack_item
from tools.shared_client.store import PREFIX

MAX_ATTEMPTS = 3

# Without faults, the longest that a job may stay claimed by a worker that isn't running it.
MAX_JOB_DELAY_S = 10.0

# Upper bound on the nodes' clock error.
_CLOCK_ERROR_S = 0.02

_JOB_KEY_PATTERN = re.compile(r"queues/\{\w+\}/jobs/(?P<due>\d{17})-(?P<id>\w+)-[\d.]+(?P<claim>/claim)?")
_OTHER_KEY_PATTERN = re.compile(
    r"(?:queues/|app/)\{(?P<queue>\w+)\}/(?P<kind>ids|dead|errors|failures|put|done|paused)/?(?P<id>\w*)"
)


@dataclass(slots=True)
class ModelDelivery:
    """A claim in the store, and what its worker has done with it."""

    token: int
    claimed_at_s: float

    # Higher-priority jobs that this claim skipped: job id -> when the job started waiting.
    skipped_jobs: dict[str, float]
    has_arrived: bool = False

    # The attempt number that the worker saw, or 0.
    attempt: int = 0

    # When the claim was deleted, and how: "requeued", "expired", or "removed" with its job.
    ended_at_s: float = inf
    ending: str = ""
    stored_error: str = ""

    # Whether the worker has requested an acknowledgement, and whether that includes a write.
    is_ack_requested: bool = False
    writes: bool = False

    # The error text that the worker reported, if any, and whether it also called ``give_up``.
    error: str = ""
    gives_up: bool = False


@dataclass(slots=True)
class ModelJob:
    """A job that a producer has tried to put, and its current state."""

    queue: str
    id: str
    value: bytes
    priority: int
    not_before_s: float

    # Whether the job is put atomically with a write.
    writes: bool = False
    may_be_added: bool = True
    may_be_cancelled: bool = False

    is_added: bool = False
    added_at_s: float = inf
    left_at_s: float = inf
    waiting_since_s: float = inf
    deliveries: list[ModelDelivery] = field(default_factory=list)
    running: ModelDelivery | None = None

    # "acknowledged", "dead" or "cancelled" once the job has left its queue; empty until then.
    final_state: str = ""
    # Whether it became a dead letter, which may have been cancelled since.
    has_died: bool = False

    def key(self, kind: str) -> str:
        """Return the key that is written along with the job's "put" or "done" step."""
        return f"{PREFIX}{{{self.queue}}}/{kind}/{self.id}"

    def require(self, condition: object, message: str) -> None:
        if not condition:
            raise InvariantViolation(f"the job {self.id} of {self.queue} {message}")


class QueueModel:
    """Tracks the state of every job, and raises ``InvariantViolation`` when a guarantee is broken."""

    def __init__(self, world: SimWorld) -> None:
        self.jobs: dict[str, ModelJob] = {}
        self.paused: set[str] = set()
        # The queues for which ``clear`` was called. A call that has failed may still be applied.
        self.cleared: set[str] = set()
        self._world = world

    @property
    def now_s(self) -> float:
        return self._world.now_ms / 1000

    @property
    def unfinished(self) -> list[ModelJob]:
        return [job for job in self.jobs.values() if job.is_added and not job.final_state]

    # -- store changes -------------------------------------------------------------------------------------

    def record_changes(self, changes: list[Change]) -> None:
        for revision, revision_changes in groupby(changes, lambda change: change[0]):
            # Job id -> key kind -> new value, or None if the key was deleted.
            by_job: dict[str, dict[str, bytes | None]] = {}
            for _, key, _, row in revision_changes:
                value = None if row is None else unpack_item(row).value
                if match := _JOB_KEY_PATTERN.fullmatch(key.decode("latin-1")):
                    if match["claim"]:
                        by_job.setdefault(match["id"], {})["claim"] = value
                    elif row is not None:
                        by_job.setdefault(match["id"], {})["due"] = match["due"].encode()
                elif match := _OTHER_KEY_PATTERN.fullmatch(key.decode("latin-1")):
                    if match["kind"] == "paused":
                        (self.paused.discard if row is None else self.paused.add)(match["queue"])
                    else:
                        by_job.setdefault(match["id"], {})[match["kind"]] = value
            for job_id, changed in by_job.items():
                self._record_job_change(self.jobs[job_id], revision, changed)

    def _record_job_change(self, job: ModelJob, revision: int, changed: dict[str, bytes | None]) -> None:
        """Check and record one transaction's changes to ``job``."""
        if job.final_state == "dead" and job.may_be_cancelled and changed == {"dead": None, "errors": None}:
            job.final_state = "cancelled"
            return
        job.require(not job.final_state, f"was {job.final_state}, but comes back with {sorted(changed)}")
        is_new = not job.is_added
        has_left = changed.get("ids", b"") is None
        job.require(("put" in changed) == (is_new and job.writes), "isn't added together with its write")
        job.require(has_left or "done" not in changed, "has its acknowledged write, but stays in the queue")
        if is_new:
            job.require(changed.get("ids") and changed.get("due"), f"is added as {sorted(changed)}")
            job.require(job.may_be_added, "is added, although its producer was told otherwise")
            job.is_added = True
            job.added_at_s = self.now_s
        if record := changed.get("failures") or changed.get("errors"):
            self._check_failure(job, json.loads(record))
        if job.running is not None and changed.get("claim", b"") is None:
            job.running.ended_at_s = self.now_s
            job.running.ending = "requeued" if "due" in changed else "expired"
        if has_left:
            self._record_final_state(job, changed)
        elif changed.get("claim") is not None:
            self._record_claim(job, revision)
        elif is_new or "claim" in changed:
            due_s = int(changed.get("due") or 0) / 1e6 - EPOCH_MS / 1000
            job.running = None
            job.waiting_since_s = max(self.now_s, due_s + _CLOCK_ERROR_S)

    def _check_failure(self, job: ModelJob, record: dict[str, str]) -> None:
        job.require(job.running, "gets an error while it doesn't run")
        if job.running is not None:
            job.running.stored_error = record["error"]
        if job.running is not None and job.running.error:
            job.require(job.running.error in record["error"], f"has the error of another attempt: {record}")
            job.require(record.get("worker"), "has failed without the name of its worker")

    def _record_claim(self, job: ModelJob, token: int) -> None:
        now_s = self.now_s
        last_token = job.deliveries[-1].token if job.deliveries else 0
        self._world.trace(f"the job {job.id} of {job.queue} is claimed at revision {token}")
        job.require(job.running is None, "is delivered while it runs")
        job.require(job.queue not in self.paused, "is delivered during a pause")
        job.require(token > last_token, f"has the fencing token {token} after {last_token}")
        early_s = job.not_before_s - now_s
        job.require(early_s < _CLOCK_ERROR_S, f"is delivered {early_s:.3f} s before it is due")
        waiting_jobs = [
            other for other in self.unfinished if other.queue == job.queue and other.waiting_since_s < now_s
        ]
        skipped = {other.id: other.waiting_since_s for other in waiting_jobs if other.priority > job.priority}
        has_overtaken = any(other.waiting_since_s < job.waiting_since_s for other in waiting_jobs)
        self._world.probes["job overtakes an older one"] += has_overtaken
        job.running = ModelDelivery(token, now_s, skipped)
        job.waiting_since_s = inf
        job.deliveries.append(job.running)

    def _record_final_state(self, job: ModelJob, changed: dict[str, bytes | None]) -> None:
        delivery = job.running
        written = changed.get("done")
        job.left_at_s = self.now_s
        if delivery is not None:
            job.require("claim" in changed, "is removed while it runs, and leaves its claim behind")
            delivery.ending = "removed"
        if "dead" in changed:
            job.final_state = "dead"
            job.has_died = True
            job.require(changed["dead"] == job.value, "has another value as a dead letter")
            is_last = len(job.deliveries) >= MAX_ATTEMPTS or (delivery is not None and delivery.gives_up)
            job.require(is_last, "is given up before its last attempt")
        elif delivery is not None and delivery.is_ack_requested and delivery.writes == (written is not None):
            job.final_state = "acknowledged"
            job.require(written in (None, b"%d" % delivery.token), "has the write of another delivery")
        else:
            job.final_state = "cancelled"
            may_be_cleared = job.queue in self.cleared and delivery is None
            is_allowed = job.may_be_cancelled or may_be_cleared
            job.require(is_allowed and written is None, "is removed, but not by its worker")
        job.running = None
        job.waiting_since_s = inf
        self._world.probes[f"job {job.final_state}"] += 1
        self._world.probes["job never reached its worker"] += any(
            not attempt.has_arrived for attempt in job.deliveries
        )

    # -- client observations -------------------------------------------------------------------------------

    def record_arrival(self, received: AsyncJob, requested_s: float) -> tuple[ModelJob, ModelDelivery]:
        """Check and record a delivery that a worker received, and requested at ``requested_s`` or later."""
        job = self.jobs[received.id]
        delivery = next((claim for claim in job.deliveries if claim.token == received.fencing_token), None)
        job.require(delivery, f"arrives with the unknown fencing token {received.fencing_token}")
        assert delivery is not None
        job.require(not delivery.has_arrived, "arrives twice with one fencing token")
        job.require((received.value, received.priority) == (job.value, job.priority), "has changed")
        job.require(0 < received.attempt <= len(job.deliveries), f"arrives as the attempt {received.attempt}")
        skipped = [other for other, since_s in delivery.skipped_jobs.items() if since_s < requested_s]
        job.require(not skipped, f"is delivered before {skipped}, which have a higher priority")
        delivery.has_arrived = True
        delivery.attempt = received.attempt
        return job, delivery

    def record_retry_delay(self, job: ModelJob, failed: ModelDelivery, until_s: float) -> None:
        """Record that the store confirmed a delayed retry of ``job``, and check that none came early."""
        retry_times = [delivery.claimed_at_s for delivery in job.deliveries if delivery.token > failed.token]
        job.require(min(retry_times, default=inf) > until_s - _CLOCK_ERROR_S, "is retried too early")
        job.not_before_s = max(job.not_before_s, until_s)

    def check_no_stuck_jobs(self, healthy_since_s: float) -> None:
        """Check that no job is stuck with a worker. Running a job takes less than a second."""
        for job in self.unfinished:
            since_s = inf if job.running is None else max(job.running.claimed_at_s, healthy_since_s)
            job.require(self.now_s - since_s <= MAX_JOB_DELAY_S, "stays with a worker that doesn't run it")
