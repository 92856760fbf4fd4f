"""Tests that the simulator aims faults at the requests of every recipe."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

import raftkv.client
from raftkv import AsyncClient, AsyncJob
from raftkv.client.queues.ack_batcher import AckBatcher
from raftkv.client.requests import Request
from raftkv.sim.programs import faults
from raftkv.testing import Sim, SimulationFailed, simulate
from tests.support.programs.faults import inject_single_fault, without_faults

Call = Callable[[AsyncClient], Awaitable[object]]


async def do_nothing(_: object) -> None:
    pass


WRITES: dict[str, Call] = {
    "put": lambda client: client.queue("q").put("job"),
    "put_many": lambda client: client.queue("q").put_many(["job"]),
    "pause": lambda client: client.queue("q").pause(),
    "rate_limiter": lambda client: client.rate_limiter("r", 1).acquire(),
    "barrier": lambda client: client.barrier("b", 1).wait(),
    "registration": lambda client: client.register("web", "h:80").start(),
    "partitions": lambda client: client.partitions("p", 2).start(),
    "schedule": lambda client: client.schedule("s", "* * * * *", do_nothing),
    "future_recipe": lambda client: client._executor.call(Request("PUT", "/v1/kv/k", body=b"v")),
}


def check_fault_restarts_process(call: Call) -> None:
    async def test(sim: Sim) -> None:
        starts = []

        async def program(client: AsyncClient) -> None:
            starts.append(client)
            assert len(starts) == 1, "restarted"
            await call(client)

        sim.process("program", program)

    with pytest.raises(SimulationFailed, match="restarted"):
        simulate(replay=0)(test)()


@pytest.mark.slow
@pytest.mark.parametrize("trigger", ["step", "commit"])
@pytest.mark.parametrize("name", WRITES)
def test_recipe_write_triggers_faults(name: str, trigger: str, monkeypatch: pytest.MonkeyPatch) -> None:
    inject_single_fault(monkeypatch, trigger, "kill")
    check_fault_restarts_process(WRITES[name])


@pytest.mark.slow
def test_recipe_read_triggers_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    inject_single_fault(monkeypatch, "step", "kill")
    check_fault_restarts_process(lambda client: client.queue("q").stats())


@pytest.mark.slow
def test_simulation_finds_producer_that_duplicates_jobs() -> None:
    async def test(sim: Sim) -> None:
        async def producer(client: AsyncClient) -> None:
            for _ in range(3):
                await client.queue("q").put("job")
            assert (await client.queue("q").stats()).waiting == 3

        sim.process("producer", producer)

    with pytest.raises(SimulationFailed, match="POST /v1/queues/q/jobs"):
        simulate(test)()


@pytest.mark.slow
def test_batched_acknowledgements_trigger_commit_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    writes_at_commit = set()
    monkeypatch.setattr(
        faults.ProgramFaultInjector,
        "on_commit",
        lambda self: writes_at_commit.update(text for _, text in self._run.writes_in_flight.values()),
    )
    batch_sizes = []
    send = AckBatcher._send

    async def record_batch(batcher: AckBatcher, acks: list) -> None:
        writes_at_commit.clear()
        await send(batcher, acks)
        if "POST /v1/queues/q/ack" in writes_at_commit:
            batch_sizes.append(len(acks))

    monkeypatch.setattr(AckBatcher, "_send", record_batch)

    @without_faults
    async def test(sim: Sim) -> None:
        async def worker(client: AsyncClient) -> None:
            all_running = asyncio.Barrier(8)

            async def handle(_: AsyncJob) -> None:
                await all_running.wait()

            await client.queue("q").put_many(["job"] * 8)
            await client.work({"q": handle}, concurrency=8)

        sim.process("worker", worker)

    test()
    assert max(batch_sizes) > 1


def test_only_node_probes_bypass_observed_executor_method() -> None:
    """A request that bypasses ``RequestExecutor.call`` needs an observer in ``sim/programs/calls.py``."""
    root = Path(raftkv.client.__file__).parent
    bypass = re.compile(r"\b(run_with_retries|send_with_retries|send_http_request|RetryingCall)\(")
    modules = {
        path.relative_to(root).as_posix() for path in root.rglob("*.py") if bypass.search(path.read_text())
    }
    assert {module for module in modules if not module.startswith("http/")} == {"calls/nodes.py"}
