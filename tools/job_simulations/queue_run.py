"""A simulation in which real clients put and run jobs, while nodes and workers fail and shards move.

- First, jobs arrive during all kinds of faults.
- After the faults, all jobs must finish.
- Next, queue pauses race with claims.
- Finally, one node hangs, which must not delay a job for long.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from functools import partial
from random import Random
from unittest.mock import patch

from raftkv import AsyncClient
from raftkv.client.recipes import lifecycle
from raftkv.consensus.types import InvariantViolation
from raftkv.sim.history.plan import HistoryPlan
from raftkv.sim.report import SimulationReport, run_and_report
from raftkv.sim.world.internals import disable_coroutine_finalizers
from raftkv.sim.world.sockets import ProxyConfig, SocketFaultRates
from tools.job_simulations.queue_clients import QUEUES, Producer, WorkerProcess
from tools.job_simulations.queue_model import MAX_JOB_DELAY_S, QueueModel
from tools.shared_client.store import PREFIX, RealClientSimulation

PROBES = (
    "job acknowledged",
    "job dead",
    "job cancelled",
    "worker told of a cancellation",
    "job overtakes an older one",
    "job never reached its worker",
    "acknowledgement of a lost job refused",
    "queue paused and resumed",
    "worker killed with a job",
    "worker stopped with a job",
    "job delivered while a node hangs",
    "rolling restart completed",
    "shard moved under shared clients",
)

_FAULTS = ("power_cut", "kill", "mass_power_cut", "transfer", "pause", "isolate", "snapshot")
_SOCKET_FAULTS = SocketFaultRates(lost=0.02, late=0.03, delayed=0.15)

# Jobs arrive in bursts, so that some wait for workers, and workers wait in between.
_BURSTS = 8
_BURST_S = 1.5
_PUTS = 6

# Worker name -> (queues, concurrency). With a concurrency of 0, the worker calls ``get``.
_WORKERS = {
    "w1": (("mail",), 1),
    "w2": (("images",), 2),
    "w3": (tuple(QUEUES), 3),
    "w4": (tuple(QUEUES), 0),
}
_MAX_PAUSE_MS = 4_000.0

# Time limit for all jobs to finish after the faults. A job that kills its workers takes one TTL per attempt.
_DRAIN_TIMEOUT_S = 90.0
_POLL_S = 0.25

# A put timeout that is long enough to fail over from a hung node.
_PUT_TIMEOUT_S = 30.0

# Number of races, and the maximum delay between the put and the pause, which is about the commit latency.
_RACES = 6
_RACE_S = 0.01

# Time for all pauses to end and all workers to become idle.
_SETTLING_S = 5.0


def play(seed: int) -> SimulationReport:
    """Run the simulation for one seed."""
    return run_and_report(QueueSimulation(seed))


class QueueSimulation(RealClientSimulation):
    prefixes = (PREFIX, "queues/")
    producer_class = Producer

    # 0 means no archives, which makes a run faster.
    archive_bytes = 0

    def __init__(self, seed: int, plan: HistoryPlan | None = None) -> None:
        random = Random(f"queues of {seed}")
        kinds = random.sample(_FAULTS, random.randint(0, 2)) + ["rolling_restart"] * (seed % 3 != 2)
        plan = plan or HistoryPlan(
            duration_ms=(_BURSTS * _BURST_S + 4) * 1000,
            archive_limits_bytes=(self.archive_bytes,),
            snapshot_bytes_choices=(0, 100_000),
            fault_rates=tuple((kind, 0.1) for kind in kinds),
            adds_second_group=seed % 4 >= 2,
        )
        super().__init__(seed, plan)
        self._queues = QueueModel(self.world)
        self._workers: list[WorkerProcess] = []
        self._set_change_observer(self._queues.record_changes)

    def play(self) -> None:
        # The workers must not handle the signals of the real process.
        with patch.object(lifecycle, "stop_on_sigterm", lambda *_: nullcontext()):
            try:
                super().play()
            finally:
                for worker in self._workers:
                    worker.loop.kill()
                disable_coroutine_finalizers()

    async def run_scenario(self) -> None:
        token = await self._prepare_store()

        # In one of five seeds, the workers have no WebSockets.
        if self.seed % 5 == 4:
            self.clusters.sockets.proxy = ProxyConfig(_WORKERS, 60_000.0, "closes", passes_upgrade=False)
        connect = partial(self._connect, token)
        for name, (queues, concurrency) in _WORKERS.items():
            worker = WorkerProcess(
                name, connect, self._queues, self.clusters, queues=queues, concurrency=concurrency
            )
            worker.start()
            self._workers.append(worker)
        client = connect()
        producer = self.producer_class(client, self._queues, self.clusters)
        await self._work_with_faults(producer)
        self._heal_groups()
        await self._drain(client)
        await self._run_after_faults(producer, client)
        await client.close()

    async def _run_after_faults(self, producer: Producer, client: AsyncClient) -> None:
        await self._race_with_pauses(producer)
        await self._check_delivery_with_hung_node(producer, client)
        await self._drain(client)
        await self._retry_while_unavailable(partial(self._check_remaining_keys, client))

    async def _prepare_store(self) -> str:
        """Add the second group if the plan has one. Return the clients' token, or "" if they need none."""
        if self.plan.adds_second_group:
            await self.operators.add_second_group()
        return str((await self._retry_while_unavailable(self._create_token)).token) if self.is_secured else ""

    # -- the faults ----------------------------------------------------------------------------------------

    async def _work_with_faults(self, producer: Producer) -> None:
        random = self.world.random
        start_task = self.clusters.start_client_task
        self.clusters.sockets.faults = _SOCKET_FAULTS
        mover = start_task(self._move_shards([f"{{{name}}}".encode() for name in QUEUES], _BURST_S))
        tasks: list[asyncio.Task[None]] = []
        pause_task = None
        for _ in range(_BURSTS):
            steps = [
                *[producer.put] * _PUTS,
                producer.cancel,
                self._interrupt_busy_node,
                self._inject_process_fault,
            ]
            tasks += [start_task(_run_after(random.expovariate(1 / 0.1), step)) for step in steps]

            # The model assumes that only one operator pauses queues.
            if (pause_task is None or pause_task.done()) and random.random() < 0.5:
                pause = partial(producer.pause, random.choice(tuple(QUEUES)), random.uniform(0, 1))
                tasks.append(pause_task := start_task(_run_after(random.expovariate(1 / 0.1), pause)))
            await asyncio.sleep(_BURST_S)
        mover.cancel()
        await asyncio.wait(tasks)

    async def _inject_process_fault(self) -> None:
        """Kill, gracefully stop or pause a random worker, or make a node hang."""
        random = self.world.random
        draw = self.world.random.random()
        worker = random.choice(self._workers)
        duration_ms = random.uniform(0, _MAX_PAUSE_MS)
        if draw < 0.15:
            self.world.call_later(0.0, worker.kill)
        elif draw < 0.4:
            worker.stop_gracefully()
        elif draw < 0.6:
            worker.pause(duration_ms)
        elif draw < 0.8 and (servers := list(self._count_calls_by_node())):
            server = random.choice(servers)
            server.pause()
            self.world.call_later(duration_ms, server.resume)

    # -- after the faults ----------------------------------------------------------------------------------

    async def _drain(self, client: AsyncClient) -> None:
        """Wait until all jobs have left their queues."""
        model = self._queues
        started_s = self._queues.now_s
        for worker in self._workers:
            worker.loop.resume()
        while model.unfinished:
            # A call that has failed may still pause a queue.
            for name in sorted(model.paused):
                await self._retry_while_unavailable(client.queue(name).resume)
            model.check_no_stuck_jobs(started_s)
            for job in model.unfinished:
                job.require(model.now_s < started_s + _DRAIN_TIMEOUT_S, "never ends")
            await asyncio.sleep(_POLL_S)

    async def _race_with_pauses(self, producer: Producer) -> None:
        """Pause a queue just as its workers claim a new job. Random pauses would rarely hit this race."""
        random = self.world.random
        for name in random.choices(tuple(QUEUES), k=_RACES):
            put_task = asyncio.create_task(producer.put_now(name, _PUT_TIMEOUT_S))
            await _run_after(random.uniform(0, _RACE_S), partial(producer.pause, name, _RACE_S))
            await put_task
            await asyncio.sleep(_POLL_S)

    async def _check_delivery_with_hung_node(self, producer: Producer, client: AsyncClient) -> None:
        """Put a job while a node hangs, possibly with waiting workers. The other two must deliver it."""
        model = self._queues
        random = self.world.random
        await asyncio.sleep(_SETTLING_S)
        name = random.choice(tuple(QUEUES))
        group = self._find_group_for_key(f"{{{name}}}".encode())
        if len(group.servers) == 1:
            return
        await self._retry_while_unavailable(client.queue(name).resume)
        hung_server = random.choice(list(group.servers.values()))
        hung_server.pause()
        job = await producer.put_now(name, _PUT_TIMEOUT_S)
        put_s = model.now_s
        while not any(delivery.has_arrived for delivery in job.deliveries):
            job.require(
                model.now_s <= put_s + MAX_JOB_DELAY_S, f"is delayed by {hung_server.name}, which hangs"
            )
            await asyncio.sleep(_POLL_S)
        self.world.probes["job delivered while a node hangs"] += 1

        # The node may now claim jobs for requests that the workers have abandoned.
        hung_server.resume()
        await asyncio.wait([self.clusters.start_client_task(producer.put()) for _ in range(_PUTS)])

        # A put that has timed out may still be applied.
        await asyncio.sleep(_BURST_S)

    async def _check_remaining_keys(self, client: AsyncClient) -> None:
        """Check that only the dead letters remain."""
        for name in QUEUES:
            dead = [
                job.id for job in self._queues.jobs.values() if (job.queue, job.final_state) == (name, "dead")
            ]
            prefix = f"queues/{{{name}}}/"
            keys = {item.key.removeprefix(prefix) for item in (await client.page(prefix=prefix)).items}
            keys = {key for key in keys if not key.startswith("workers/")}
            if keys - {"paused"} != {f"{kind}/{job_id}" for kind in ("dead", "errors") for job_id in dead}:
                raise InvariantViolation(
                    f"the queue {name} has the keys {sorted(keys)}, and the dead jobs {dead}"
                )
            stats = await client.queue(name).stats()
            if (stats.waiting, stats.delayed, stats.running, stats.dead) != (0, 0, 0, len(dead)):
                raise InvariantViolation(f"the queue {name} has {stats}, and the dead jobs {dead}")


async def _run_after(delay_s: float, step: Callable[[], Awaitable[None]]) -> None:
    await asyncio.sleep(delay_s)
    await step()
