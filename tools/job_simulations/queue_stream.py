"""A simulation in which jobs are put in quick succession, through specific nodes.

``queue_run.py`` puts too few jobs to run ahead of the clock, and doesn't count log entries.
"""

import asyncio
from contextlib import AsyncExitStack

from raftkv import AsyncQueue
from raftkv.consensus.types import InvariantViolation
from raftkv.sim.history.plan import HistoryPlan
from raftkv.sim.report import SimulationReport, run_and_report
from raftkv.state_machine.commands.operations import CLAIM_SUFFIX
from raftkv.state_machine.store.history import Change
from tools.shared_client.store import ROOT_TOKEN, RealClientSimulation
from tools.shared_client.transport import SimClient

_BURST_JOBS = 200
_SINGLE_JOBS = 8
_IDLE_S = 0.3
_TIMEOUT_S = 30.0
_JOBS_PER_PUT = 20


def simulate_job_stream(seed: int) -> SimulationReport:
    """Run the simulation for one seed."""
    return run_and_report(_JobStreamSimulation(seed))


class _JobStreamSimulation(RealClientSimulation):
    def __init__(self, seed: int) -> None:
        super().__init__(seed, HistoryPlan(archive_limits_bytes=(0, 0, 0)))

    async def run_scenario(self) -> None:
        token = ROOT_TOKEN if self.is_secured else ""
        queues = list[AsyncQueue]()
        async with AsyncExitStack() as stack:
            for url in self.groups[0].urls:
                client = SimClient(self.world.probes, [url], token=token, learn=False, timeout=_TIMEOUT_S)
                queues.append((await stack.enter_async_context(client)).queue("mail"))
                await self._retry_while_unavailable(queues[-1].stats)
            await self._check_entries(self.world.random.choice(queues))
            await self._check_order(queues)

    async def _check_entries(self, queue: AsyncQueue) -> None:
        """Check that most jobs for a waiting worker are added and claimed in the same log entry."""
        add_entries = set[int]()
        claim_entries = set[int]()

        def record_entry(changes: list[Change]) -> None:
            entry = max(server._applied_batch_count for server in self.groups[0].servers.values())
            keys = [key for _, key, _, row in changes if row is not None]
            add_entries.update(entry for key in keys if b"/ids/" in key)
            claim_entries.update(entry for key in keys if key.endswith(CLAIM_SUFFIX))

        self._set_change_observer(record_entry)
        for _ in range(_SINGLE_JOBS):
            get_task = asyncio.create_task(queue.get())
            await asyncio.sleep(_IDLE_S)
            await queue.put("")
            await (await get_task).ack()
        if (shared := len(add_entries & claim_entries)) <= _SINGLE_JOBS / 2:
            raise InvariantViolation(f"only {shared} of {_SINGLE_JOBS} jobs share an entry with their claim")

    async def _check_order(self, queues: list[AsyncQueue]) -> None:
        """Check that jobs stay in order when a burst is followed by puts through random nodes."""
        priority = self.world.random.choice((-100, -1, 1, 100))
        ids = [f"{number:03}" for number in reversed(range(_BURST_JOBS + 4 * _SINGLE_JOBS))]
        for start in range(0, _BURST_JOBS, _JOBS_PER_PUT):
            await queues[0].put_many(dict.fromkeys(ids[start : start + _JOBS_PER_PUT], ""), priority=priority)
        for job_id in ids[_BURST_JOBS:]:
            await self.world.random.choice(queues).put("", id=job_id, priority=priority)
        if (listed := [job.id async for job in queues[0].jobs()]) != ids:
            raise InvariantViolation(f"jobs that were put in descending order wait in the order {listed}")
