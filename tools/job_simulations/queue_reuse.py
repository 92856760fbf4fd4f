"""A simulation in which producers keep reusing a few job ids, and every job fails.

It has the faults of ``queue_run.py``. Each job must become a dead letter, and stay one until it is cancelled.
"""

import asyncio
import re
from contextlib import nullcontext, suppress
from functools import partial
from itertools import groupby
from unittest.mock import AsyncMock, patch

from raftkv import AsyncJob
from raftkv.consensus.types import InvariantViolation
from raftkv.features.queues.operations import producer as node_producer
from raftkv.sim.report import SimulationReport, run_and_report
from raftkv.state_machine.store.history import Change
from raftkv.state_machine.store.row import unpack_item
from tools.job_simulations.queue_clients import QUEUES, Producer, WorkerProcess
from tools.job_simulations.queue_run import QueueSimulation
from tools.shared_client.workload import UNAVAILABLE

PROBES = ("dead letter moved to its own id", "dead letter cancelled")

_JOB_IDS = ("a", "b")
_DELAYS_S = (0.0, 0.0, 0.5)
_TIMEOUTS_S = (0.15, 1.0, 5.0, 5.0)
_MAX_WAIT_S = 1.0
_KEY_PATTERN = re.compile(rb"queues/\{\w+\}/(?P<kind>ids|dead)/.+")


def simulate_reused_ids(seed: int) -> SimulationReport:
    """Run the simulation for one seed. With odd ones, a put moves no dead letter, like that of 0.9.0."""
    with patch.object(node_producer, "try_rename_dead_letters", AsyncMock()) if seed % 2 else nullcontext():
        return run_and_report(_ReuseSimulation(seed))


class _ReuseSimulation(QueueSimulation):
    async def run_scenario(self) -> None:
        # Store key -> payload.
        self._letters: dict[bytes, bytes] = {}
        self._cancelled_payloads: set[bytes] = set()
        self._set_change_observer(self._record_changes)
        connect = partial(self._connect, await self._prepare_store())
        for name, concurrency in {"w1": 1, "w2": 3, "w3": 0}.items():
            worker = _Worker(
                name, connect, self._queues, self.clusters, queues=tuple(QUEUES), concurrency=concurrency
            )
            worker.start()
            self._workers.append(worker)
        client = connect(learn=False)
        producer = _Producer(client, self._queues, self.clusters)
        producer.cancelled_payloads = self._cancelled_payloads
        await self._work_with_faults(producer)
        self._heal_groups()
        await client.close()

    def _record_changes(self, changes: list[Change]) -> None:
        self._queues.record_changes([change for change in changes if change[1].endswith(b"/paused")])
        for revision, revision_changes in groupby(changes, lambda change: change[0]):
            old_letters = self._letters.copy()
            ended_jobs = 0
            for _, key, _, row in revision_changes:
                if (match := _KEY_PATTERN.fullmatch(key)) is None:
                    continue
                if match["kind"] == b"ids":
                    ended_jobs += row is None
                elif row is None:
                    del self._letters[key]
                else:
                    self._letters[key] = unpack_item(row).value
            self._check_change(revision, old_letters, ended_jobs)

    def _check_change(self, revision: int, old_letters: dict[bytes, bytes], ended_jobs: int) -> None:
        before, after = set(old_letters.values()), set(self._letters.values())
        if lost := before - after - self._cancelled_payloads:
            raise InvariantViolation(f"the dead letters {sorted(lost)} are lost at revision {revision}")
        if len(after) != len(self._letters):
            raise InvariantViolation(f"a dead letter is duplicated at revision {revision}")
        if ended_jobs != len(after - before):
            raise InvariantViolation(f"a job is removed without a dead letter at revision {revision}")
        self.world.probes["dead letter cancelled"] += len(before - after)
        self.world.probes["dead letter moved to its own id"] += (
            before == after and old_letters != self._letters
        )


class _Producer(Producer):
    cancelled_payloads: set[bytes]

    async def put(self) -> None:
        random = self._random
        await asyncio.sleep(random.uniform(0, _MAX_WAIT_S))
        job_ids = random.sample(_JOB_IDS, random.randint(1, len(_JOB_IDS)))
        with suppress(*UNAVAILABLE):
            await self._client.queue(random.choice(tuple(QUEUES))).put_many(
                {job_id: b"%x" % random.getrandbits(64) for job_id in job_ids},
                delay=random.choice(_DELAYS_S),
                timeout=random.choice(_TIMEOUTS_S),
            )

    async def cancel(self) -> None:
        """Cancel the dead letters of one queue that have an id of their own."""
        await asyncio.sleep(self._random.uniform(0, _MAX_WAIT_S))
        queue = self._client.queue(self._random.choice(tuple(QUEUES)))
        with suppress(*UNAVAILABLE):
            for letter in await queue.dead_letters():
                if letter.id not in _JOB_IDS:
                    self.cancelled_payloads.add(letter.value)
                    await queue.cancel(letter.id)


class _Worker(WorkerProcess):
    async def _handle_job(self, received: AsyncJob) -> None:
        await received.give_up("no use")
