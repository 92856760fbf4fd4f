"""What queues promise. The model sees each change of the store, and is told what the clients do and get.

It knows neither ``later/`` nor ``workers/``. Each job has an id that no other job of the run has.
"""

from __future__ import annotations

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

# Without faults, a job stays no longer than this with a worker that doesn't work on it.
LONGEST_DELAY_S = 10.0

# The nodes' clocks are off by less than this.
_CLOCK_ERROR_S = 0.02

_JOB = re.compile(r"queues/\{\w+\}/jobs/(?P<due>\d{17})-(?P<id>\w+)-[\d.]+(?P<claim>/claim)?")
_OTHER = re.compile(
    r"(?:queues/|app/)\{(?P<queue>\w+)\}/(?P<kind>ids|dead|errors|failures|put|done|paused)/?(?P<id>\w*)"
)


@dataclass(slots=True)
class Delivery:
    """A claim in the store, and what its worker has done with it."""

    token: int
    at_s: float

    # These jobs had a higher priority, and had waited since these times.
    passed: dict[str, float]
    has_arrived: bool = False

    # The worker has asked for an acknowledgement, and for a write with it.
    is_finished: bool = False
    writes: bool = False

    # The worker has reported a failure whose error has this text, and may have given the job up with it.
    error: str = ""
    gives_up: bool = False


@dataclass(slots=True)
class Job:
    """What a producer has tried to put, and what has become of it."""

    queue: str
    id: str
    value: bytes
    priority: int
    not_before_s: float

    # It is put together with a write.
    writes: bool = False
    may_be_added: bool = True
    may_be_cancelled: bool = False

    is_added: bool = False
    waits_since_s: float = inf
    deliveries: list[Delivery] = field(default_factory=list)
    running: Delivery | None = None

    # This is "acknowledged", "dead" or "cancelled" once the job has left its queue.
    end: str = ""

    def key(self, kind: str) -> str:
        """Returns the key that is written when the job is ``put``, or ``done``."""
        return f"{PREFIX}{{{self.queue}}}/{kind}/{self.id}"

    def require(self, condition: object, otherwise: str) -> None:
        if not condition:
            raise InvariantViolation(f"the job {self.id} of {self.queue} {otherwise}")


class QueueModel:
    """All methods raise ``InvariantViolation``."""

    def __init__(self, world: SimWorld) -> None:
        self.jobs: dict[str, Job] = {}
        self.paused: set[str] = set()
        self._world = world

    @property
    def now_s(self) -> float:
        return self._world.now_ms / 1000

    @property
    def unfinished(self) -> list[Job]:
        return [job for job in self.jobs.values() if job.is_added and not job.end]

    # -- what the store does -------------------------------------------------------------------------------

    def note_changes(self, changes: list[Change]) -> None:
        for revision, some in groupby(changes, lambda change: change[0]):
            # This has the changes of each job, by the kind of key. A deleted key has no value.
            by_job: dict[str, dict[str, bytes | None]] = {}
            for _, key, _, row in some:
                value = None if row is None else unpack_item(row).value
                if found := _JOB.fullmatch(key.decode("latin-1")):
                    if found["claim"]:
                        by_job.setdefault(found["id"], {})["claim"] = value
                    elif row is not None:
                        by_job.setdefault(found["id"], {})["due"] = found["due"].encode()
                elif found := _OTHER.fullmatch(key.decode("latin-1")):
                    if found["kind"] == "paused":
                        (self.paused.discard if row is None else self.paused.add)(found["queue"])
                    else:
                        by_job.setdefault(found["id"], {})[found["kind"]] = value
            for job_id, changed in by_job.items():
                self._note_change(self.jobs[job_id], revision, changed)

    def _note_change(self, job: Job, revision: int, changed: dict[str, bytes | None]) -> None:
        """Checks what one transaction has done with ``job``."""
        if job.end == "dead" and job.may_be_cancelled and changed == {"dead": None, "errors": None}:
            job.end = "cancelled"
            return
        job.require(not job.end, f"was {job.end}, but comes back with {sorted(changed)}")
        is_new = not job.is_added
        has_left = changed.get("ids", b"") is None
        job.require(("put" in changed) == (is_new and job.writes), "isn't added together with its write")
        job.require(has_left or "done" not in changed, "has its acknowledged write, but stays in the queue")
        if is_new:
            job.require(changed.get("ids") and changed.get("due"), f"is added as {sorted(changed)}")
            job.require(job.may_be_added, "is added, although its producer was told otherwise")
            job.is_added = True
        if record := changed.get("failures") or changed.get("errors"):
            self._check_failure(job, json.loads(record))
        if has_left:
            self._note_end(job, changed)
        elif changed.get("claim") is not None:
            self._note_claim(job, revision)
        elif is_new or "claim" in changed:
            due_s = int(changed.get("due") or 0) / 1e6 - EPOCH_MS / 1000
            job.running, job.waits_since_s = None, max(self.now_s, due_s + _CLOCK_ERROR_S)

    def _check_failure(self, job: Job, record: dict[str, str]) -> None:
        job.require(job.running, "gets an error while it doesn't run")
        if job.running is not None and job.running.error:
            job.require(job.running.error in record["error"], f"has the error of another attempt: {record}")
            job.require(record.get("worker"), "has failed without the name of its worker")

    def _note_claim(self, job: Job, token: int) -> None:
        now_s = self.now_s
        last = job.deliveries[-1].token if job.deliveries else 0
        self._world.trace(f"the job {job.id} of {job.queue} is claimed at revision {token}")
        job.require(job.running is None, "is delivered while it runs")
        job.require(job.queue not in self.paused, "is delivered during a pause")
        job.require(token > last, f"has the fencing token {token} after {last}")
        early_s = job.not_before_s - now_s
        job.require(early_s < _CLOCK_ERROR_S, f"is delivered {early_s:.3f} s before it is due")
        rivals = [each for each in self.unfinished if each.queue == job.queue and each.waits_since_s < now_s]
        passed = {each.id: each.waits_since_s for each in rivals if each.priority > job.priority}
        has_overtaken = any(each.waits_since_s < job.waits_since_s for each in rivals)
        self._world.probes["job overtakes an older one"] += has_overtaken
        job.running, job.waits_since_s = Delivery(token, now_s, passed), inf
        job.deliveries.append(job.running)

    def _note_end(self, job: Job, changed: dict[str, bytes | None]) -> None:
        delivery = job.running
        written = changed.get("done")
        if "dead" in changed:
            job.end = "dead"
            job.require(changed["dead"] == job.value, "has another value as a dead letter")
            is_last = len(job.deliveries) >= MAX_ATTEMPTS or (delivery is not None and delivery.gives_up)
            job.require(is_last, "is given up before its last attempt")
        elif delivery is not None and delivery.is_finished and delivery.writes == (written is not None):
            job.end = "acknowledged"
            job.require(written in (None, b"%d" % delivery.token), "has the write of another delivery")
        else:
            job.end = "cancelled"
            job.require(job.may_be_cancelled and written is None, "is removed, but not by its worker")
        job.running, job.waits_since_s = None, inf
        self._world.probes[f"job {job.end}"] += 1
        self._world.probes["job never reached its worker"] += any(
            not each.has_arrived for each in job.deliveries
        )

    # -- what clients see ----------------------------------------------------------------------------------

    def note_arrival(self, taken: AsyncJob, asked_s: float) -> tuple[Job, Delivery]:
        """Checks a delivery that a worker has got. It has asked for it at ``asked_s`` or later."""
        job = self.jobs[taken.id]
        delivery = next((each for each in job.deliveries if each.token == taken.fencing_token), None)
        job.require(delivery, f"arrives with the unknown fencing token {taken.fencing_token}")
        assert delivery is not None
        job.require(not delivery.has_arrived, "arrives twice with one fencing token")
        job.require((taken.value, taken.priority) == (job.value, job.priority), "has changed")
        job.require(0 < taken.attempt <= len(job.deliveries), f"arrives as the attempt {taken.attempt}")
        passed = [other for other, since_s in delivery.passed.items() if since_s < asked_s]
        job.require(not passed, f"is delivered before {passed}, which have a higher priority")
        delivery.has_arrived = True
        return job, delivery

    def note_delay(self, job: Job, failed: Delivery, until_s: float) -> None:
        """Records that a worker has been told that a retry of ``job`` is delayed."""
        later = [each.at_s for each in job.deliveries if each.token > failed.token]
        job.require(min(later, default=inf) > until_s - _CLOCK_ERROR_S, "is retried too early")
        job.not_before_s = max(job.not_before_s, until_s)

    def check_running(self, healthy_since_s: float) -> None:
        """Checks that no job is stuck with a worker. The work on a job takes less than a second."""
        for job in self.unfinished:
            since_s = inf if job.running is None else max(job.running.at_s, healthy_since_s)
            job.require(self.now_s - since_s <= LONGEST_DELAY_S, "stays with a worker that doesn't run it")
