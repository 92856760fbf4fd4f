"""A simulation in which producers keep replacing a few jobs, which workers run, fail, snooze and abandon.

It has the faults of ``queue_run.py``, whose model needs unique job ids. Here, each payload is unique instead,
and is also written to a key of the producer, from which the model learns the commit order.
"""

import asyncio
import re
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from typing import NamedTuple

from raftkv import AsyncClient, AsyncJob, Put
from raftkv.consensus.types import InvariantViolation
from raftkv.errors import Outcome, RaftkvError
from raftkv.sim.report import SimulationReport, run_and_report
from raftkv.state_machine.store.history import Change
from raftkv.state_machine.store.row import unpack_item
from tools.job_simulations.queue_clients import QUEUES, Producer, WorkerProcess
from tools.job_simulations.queue_run import QueueSimulation
from tools.shared_client.store import PREFIX
from tools.shared_client.workload import UNAVAILABLE

PROBES = (
    "waiting job replaced",
    "running job given a successor",
    "successor replaced",
    "successor started",
    "successor started by a claim",
    "successor cancelled",
    "dead letter replaced",
    "job with a successor acknowledged",
)

# Job id -> queue. Only one job is ever cancelled, so the others have no excuse for disappearing.
_JOBS = {"a": "mail", "b": "mail", "c": "images", "cancelled": "images"}
_DELAYS_S = (0.0, 0.0, 0.0, 0.05, 0.5)
_WORK_S = (0.0, 0.1, 0.4, 1.0)
_TIMEOUTS_S = (0.15, 1.0, 5.0, 5.0)
_CALLS_PER_BURST = 3
_BURST_INTERVAL_S = 0.4
_CLOCK_ERROR_S = 0.02
_DRAIN_TIMEOUT_S = 90.0
_POLL_S = 0.25

_JOB_KEY_PATTERN = re.compile(r"queues/\{\w+\}/jobs/\d{17}-(?P<id>\w+)-[\d.]+(?P<kind>/claim)?")
_OTHER_KEY_PATTERN = re.compile(r"\w+/\{\w+\}/(?P<kind>ids|successors|dead|put|done)/(?P<id>\w+)")


def simulate_replacements(seed: int) -> SimulationReport:
    """Run the simulation for one seed."""
    return run_and_report(_ReplacementSimulation(seed))


class _Claim(NamedTuple):
    # The job's latest payload at the time of the claim, and how often it had been claimed by then.
    payload: bytes
    number: int
    time_s: float


@dataclass(slots=True)
class _ReplacedJob:
    id: str
    queue: str

    # Payload -> its due time, for each call that may take effect.
    calls: dict[bytes, float] = field(default_factory=dict)
    committed: list[bytes] = field(default_factory=list)
    # The last committed payload, until the job leaves its queue.
    latest: bytes = b""

    claims: dict[int, _Claim] = field(default_factory=dict)
    running_token: int = 0
    has_successor: bool = False
    has_dead_letter: bool = False
    # The tokens of the deliveries whose acknowledgement has applied its write.
    acknowledged: set[int] = field(default_factory=set)

    def key(self, kind: str) -> str:
        return f"{PREFIX}{{{self.queue}}}/{kind}/{self.id}"

    def require(self, condition: object, message: str) -> None:
        if not condition:
            raise InvariantViolation(f"the job {self.id} of {self.queue} {message}")


class _ReplacementSimulation(QueueSimulation):
    async def run_scenario(self) -> None:
        self._jobs = {job_id: _ReplacedJob(job_id, queue) for job_id, queue in _JOBS.items()}
        self._set_change_observer(self._record_changes)
        connect = partial(self._connect, await self._prepare_store())
        for name, concurrency in {"w1": 1, "w2": 3, "w3": 0}.items():
            worker = _Worker(
                name, connect, self._queues, self.clusters, queues=tuple(QUEUES), concurrency=concurrency
            )
            worker.jobs = self._jobs
            worker.start()
            self._workers.append(worker)
        client = connect(learn=False)
        producer = _Producer(client, self._queues, self.clusters)
        producer.jobs = self._jobs
        await self._work_with_faults(producer)
        self._heal_groups()
        await self._wait_for_last_payloads(client)
        await client.close()
        self._check_no_lasting_idempotency_keys()

    def _check_no_lasting_idempotency_keys(self) -> None:
        """No call supplies an idempotency key, so none may be stored for an hour."""
        for group in self.groups:
            if key_count := len(group.reference_machine.idempotency_keys):
                raise InvariantViolation(f"{group.name} stores {key_count} idempotency keys for an hour")

    async def _wait_for_last_payloads(self, client: AsyncClient) -> None:
        deadline_s = self._queues.now_s + _DRAIN_TIMEOUT_S
        for worker in self._workers:
            worker.loop.resume()
        while unfinished := [job for job in self._jobs.values() if job.latest]:
            for name in sorted(self._queues.paused):
                await self._retry_while_unavailable(client.queue(name).resume)
            unfinished[0].require(self._queues.now_s < deadline_s, "never runs with its last payload")
            await asyncio.sleep(_POLL_S)

    def _record_changes(self, changes: list[Change]) -> None:
        self._queues.record_changes([change for change in changes if change[1].endswith(b"/paused")])
        for revision, revision_changes in groupby(changes, lambda change: change[0]):
            # Job id -> key kind -> new value, or None if the key was deleted.
            by_job: dict[str, dict[str, bytes | None]] = {}
            for _, key, _, row in revision_changes:
                text = key.decode("latin-1")
                match = _JOB_KEY_PATTERN.fullmatch(text) or _OTHER_KEY_PATTERN.fullmatch(text)
                if match and match["kind"]:
                    value = None if row is None else unpack_item(row).value
                    by_job.setdefault(match["id"], {})[match["kind"].removeprefix("/")] = value
            for job_id, changed in by_job.items():
                self._record_job_change(self._jobs[job_id], revision, changed)

    def _record_job_change(self, job: _ReplacedJob, revision: int, changed: dict[str, bytes | None]) -> None:
        """Check and record one transaction's changes to ``job``."""
        self.world.trace(f"the job {job.id} changes at revision {revision}: {changed}")
        deleted = {kind for kind, value in changed.items() if value is None}
        if token := int(changed.get("done") or 0):
            job.require(token == job.running_token, "is acknowledged after its delivery has ended")
            job.require("claim" in changed, "keeps running after its acknowledgement")
            job.acknowledged.add(token)
            self.world.probes["job with a successor acknowledged"] += job.has_successor
        if payload := changed.get("put"):
            self._record_replacement(job, payload, changed)
        elif "ids" in deleted:
            self._record_removal(job, changed)
        elif "claim" in deleted:
            is_requeued = "ids" in changed and "successors" not in deleted
            job.require(not (is_requeued and job.has_successor), "is requeued, although it has a successor")
            job.running_token = 0
        elif "claim" in changed:
            job.require(not job.running_token, "is claimed while it runs")
            number = sum(claim.payload == job.latest for claim in job.claims.values()) + 1
            job.claims[revision] = _Claim(job.latest, number, self._queues.now_s)
            job.running_token = revision
        if "successors" in deleted and job.latest and "put" not in changed:
            self.world.probes[
                "successor started by a claim" if "claim" in changed else "successor started"
            ] += 1
        if "successors" in changed:
            job.has_successor = "successors" not in deleted
        if "dead" in changed:
            job.has_dead_letter = "dead" not in deleted
        job.require(job.latest or not job.has_successor, "leaves its successor behind")
        job.require(not (job.latest and job.has_dead_letter), "keeps a dead letter with an older payload")

    def _record_replacement(
        self, job: _ReplacedJob, payload: bytes, changed: dict[str, bytes | None]
    ) -> None:
        job.require(payload in job.calls, f"gets {payload!r}, although its producer was told otherwise")
        job.require(payload not in job.committed, f"gets {payload!r} twice")
        probes = self.world.probes
        if job.running_token:
            is_successor = changed.get("successors") and changed.get("claim") is not None
            job.require(is_successor, "is replaced while it runs")
            probes["successor replaced" if job.has_successor else "running job given a successor"] += 1
        else:
            probes["waiting job replaced"] += bool(job.latest)
            probes["dead letter replaced"] += job.has_dead_letter
        job.committed.append(payload)
        job.latest = payload

    def _record_removal(self, job: _ReplacedJob, changed: dict[str, bytes | None]) -> None:
        if dead_payload := changed.get("dead"):
            job.require(dead_payload == job.latest, "becomes a dead letter, although it has a successor")
        elif job.id == "cancelled":
            self.world.probes["successor cancelled"] += job.has_successor
        else:
            claim = job.claims.get(job.running_token)
            job.require(claim and claim.payload == job.latest, "is removed before its last payload has run")
        job.latest = b""
        job.running_token = 0


class _Producer(Producer):
    jobs: dict[str, _ReplacedJob]

    async def put(self) -> None:
        job = self._random.choice(list(self.jobs.values()))
        for _ in range(_CALLS_PER_BURST):
            await self._replace(job)
            await asyncio.sleep(self._random.uniform(0, _BURST_INTERVAL_S))

    async def _replace(self, job: _ReplacedJob) -> None:
        random = self._random
        payload = b"%x" % random.getrandbits(64)
        delay_s = random.choice(_DELAYS_S)
        job.calls[payload] = self._model.now_s + delay_s
        try:
            await self._client.queue(job.queue).put(
                payload,
                id=job.id,
                if_duplicate="replace",
                delay=delay_s,
                priority=random.choice(QUEUES[job.queue]),
                writes=[Put(job.key("put"), payload)],
                timeout=random.choice(_TIMEOUTS_S),
            )
        except UNAVAILABLE as error:
            if error.outcome is Outcome.NOT_APPLIED:
                job.require(payload not in job.committed, f"is replaced, but its producer gets {error!r}")
                del job.calls[payload]
        else:
            job.require(payload in job.committed, "isn't replaced, but its producer is told so")

    async def cancel(self) -> None:
        job = self.jobs["cancelled"]
        await asyncio.sleep(self._random.uniform(0, _BURST_INTERVAL_S))
        payload = job.latest
        with suppress(*UNAVAILABLE):
            await self._client.queue(job.queue).cancel(job.id)
            job.require(not payload or job.latest != payload, "is still there after it was cancelled")


class _Worker(WorkerProcess):
    jobs: dict[str, _ReplacedJob]

    async def _handle_job(self, received: AsyncJob) -> None:
        """Run a job, and fail the simulation on a violation, which the worker would only log."""
        try:
            await self._run_job(received)
        except InvariantViolation as error:
            self._world.fail(error)

    async def _run_job(self, received: AsyncJob) -> None:
        job = self.jobs[received.id]
        claim = job.claims[received.fencing_token]
        job.require(
            received.value == claim.payload, f"is claimed with {received.text} after {claim.payload!r}"
        )
        job.require(received.attempt <= claim.number, "inherits the attempts of an older payload")
        job.require(claim.time_s > job.calls[claim.payload] - _CLOCK_ERROR_S, "is claimed before it is due")
        await asyncio.sleep(self._random.choice(_WORK_S))
        draw = self._random.random()
        if draw < 0.15:
            await received.retry(self._random.choice(_DELAYS_S))
        elif draw < 0.3:
            await received.give_up("no use")
        elif draw < 0.45:
            await received.release(delay=self._random.choice(_DELAYS_S))
        elif draw < 0.75:
            await self._acknowledge_with_write(received, job)

    async def _acknowledge_with_write(self, received: AsyncJob, job: _ReplacedJob) -> None:
        token = received.fencing_token
        acknowledge = self._random.choice((received.ack, received._claimed.ack_and_prefetch))
        try:
            await acknowledge(Put(job.key("done"), str(token)))
        except RaftkvError as error:
            if error.outcome is Outcome.NOT_APPLIED:
                job.require(token not in job.acknowledged, f"is acknowledged, but its worker gets {error!r}")
            raise
        job.require(token in job.acknowledged, "isn't acknowledged, but its worker is told so")
