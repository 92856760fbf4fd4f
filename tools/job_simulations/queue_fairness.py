"""A fairness simulation: a worker with a backlog in one queue must still run a job from another queue.

With odd seeds, the two queues are in different groups. The backlogs in ``queue_run.py`` are too short to
starve a queue.
"""

import asyncio
from contextlib import nullcontext
from unittest.mock import patch

from raftkv import AsyncJob
from raftkv.client.recipes import lifecycle
from raftkv.protocol.ring import shard_of_key
from raftkv.sim.history.plan import HistoryPlan
from raftkv.sim.report import SimulationReport, run_and_report
from tools.job_simulations.queue_clients import Producer
from tools.job_simulations.queue_model import QueueModel
from tools.shared_client.store import PREFIX, RealClientSimulation

_BACKLOG = 30
_WORK_S = 0.3
_PUT_TIMEOUT_S = 30.0


def simulate_queue_fairness(seed: int) -> SimulationReport:
    """Run the simulation for one seed."""
    # The worker must not handle the signals of the real process.
    with patch.object(lifecycle, "stop_on_sigterm", lambda *_: nullcontext()):
        return run_and_report(_FairnessSimulation(seed))


class _FairnessSimulation(RealClientSimulation):
    prefixes = (PREFIX, "queues/")

    def __init__(self, seed: int) -> None:
        super().__init__(seed, HistoryPlan(archive_limits_bytes=(0,), adds_second_group=seed % 2 == 1))
        self._queues = QueueModel(self.world)
        self._set_change_observer(self._queues.record_changes)

    async def run_scenario(self) -> None:
        if self.plan.adds_second_group:
            await self._separate_queues()
        token = (
            str((await self._retry_while_unavailable(self._create_token)).token) if self.is_secured else ""
        )
        async with self._connect(token) as client:
            producer = Producer(client, self._queues, self.clusters)
            backlog = [await producer.put_now("mail", _PUT_TIMEOUT_S) for _ in range(_BACKLOG)]
            functions = dict.fromkeys(("images", "mail"), self._handle_job)
            worker_task = asyncio.create_task(client.work(functions, concurrency=2))
            await asyncio.sleep(2 * _WORK_S)
            image_job = await producer.put_now("images", _PUT_TIMEOUT_S)
            while not image_job.final_state:
                image_job.require(not backlog[-1].deliveries, "starves behind the backlog of another queue")
                await asyncio.sleep(_WORK_S)
        await worker_task

    async def _separate_queues(self) -> None:
        await self.operators.add_second_group()
        home = self._find_group_for_key(b"{mail}")
        mover = self.clusters.start_client_task(self._move_shards([b"{images}"], 2.0))
        while home.served_shard_flags[shard_of_key(b"{images}")]:  # noqa: ASYNC110 - the time is virtual
            await asyncio.sleep(_WORK_S)
        mover.cancel()

    async def _handle_job(self, received: AsyncJob) -> None:
        _, delivery = self._queues.record_arrival(received, 0.0)
        await asyncio.sleep(_WORK_S)
        delivery.is_ack_requested = True
