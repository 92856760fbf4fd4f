"""A simulation in which a job is claimed for a busy worker, but no response reaches the worker in time.

``queue_run.py`` rarely reaches this state: a retry fetches the delivery, or the lease soon expires anyway.
"""

from contextlib import suppress

from raftkv import AsyncQueue
from raftkv.sim.history.plan import HistoryPlan
from raftkv.sim.report import SimulationReport, run_and_report
from raftkv.state_machine.store.history import Change
from tools.job_simulations.queue_clients import Producer
from tools.job_simulations.queue_model import MAX_JOB_DELAY_S, ModelJob, QueueModel
from tools.shared_client.store import PREFIX, RealClientSimulation
from tools.shared_client.workload import UNAVAILABLE

# The lease must outlive the failing call and the rest of the scenario.
_TIMEOUT_S = 1.0
_TTL_S = 6 * MAX_JOB_DELAY_S
_PUT_TIMEOUT_S = 30.0


def simulate_lost_delivery(seed: int) -> SimulationReport:
    """Run the simulation for one seed."""
    return run_and_report(_LostDeliverySimulation(seed))


class _LostDeliverySimulation(RealClientSimulation):
    prefixes = (PREFIX, "queues/")

    def __init__(self, seed: int) -> None:
        super().__init__(seed, HistoryPlan(archive_limits_bytes=(0,)))
        self._queues = QueueModel(self.world)
        self._set_change_observer(self._queues.record_changes)

    async def run_scenario(self) -> None:
        model = self._queues
        token = (
            str((await self._retry_while_unavailable(self._create_token)).token) if self.is_secured else ""
        )
        async with self._connect(token, timeout=_TIMEOUT_S) as client:
            producer = Producer(client, model, self.clusters)
            queue = client.queue("mail", ttl=_TTL_S)

            # This job runs until the end, so the worker keeps its lease.
            long_job = await producer.put_now(queue.name, _PUT_TIMEOUT_S)
            running = await queue.get()
            lost_job = await producer.put_now(queue.name, _PUT_TIMEOUT_S)
            await self._claim_without_response(queue, lost_job)

            requested_s = model.now_s
            redelivered = await queue.get(wait=MAX_JOB_DELAY_S)
            lost_job.require(redelivered, "stays with a worker that has never received it")
            assert redelivered is not None
            long_job.require(
                long_job.running is long_job.deliveries[0], "is released while its worker runs it"
            )
            lost_job.require(redelivered.attempt == 1, "has used up an attempt that never began")
            for received in (redelivered, running):
                job, delivery = model.record_arrival(received, requested_s)
                delivery.is_ack_requested = True
                await received.ack()
                job.require(
                    job.final_state == "acknowledged", "isn't acknowledged, but its worker is told so"
                )

    async def _claim_without_response(self, queue: AsyncQueue, job: ModelJob) -> None:
        """Request ``job``, and partition the worker from the time of the claim until the call fails."""
        sockets = self.clusters.sockets
        host = self._loop.name

        def partition_on_claim(changes: list[Change]) -> None:
            self._queues.record_changes(changes)
            if job.running is not None:
                sockets.partition_counts[host] += 1
                self._set_change_observer(self._queues.record_changes)

        self._set_change_observer(partition_on_claim)
        received = None
        with suppress(*UNAVAILABLE):
            received = await queue.get(wait=0)
        assert received is None, "the delivery has arrived"
        assert job.running is not None, "the job isn't claimed"
        sockets.heal_partition(host)
