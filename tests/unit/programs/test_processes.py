"""Tests for the lifecycle of simulated processes, and for the conditions that fail a simulation."""

import asyncio
import gc
import sys
import weakref
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from raftkv import AsyncClient, RaftkvError, verify
from raftkv.cli import main
from raftkv.sim.programs import faults
from raftkv.testing import Sim, SimulationFailed, simulate
from raftkv.verify.history import Item, ReadResult
from tests.support.programs.faults import inject_single_fault, without_faults
from tests.support.scale import scaled


@pytest.mark.slow
def test_killed_process_skips_cleanup_and_is_garbage_collected(monkeypatch: pytest.MonkeyPatch) -> None:
    inject_single_fault(monkeypatch, "step", "kill")
    cleaned = []
    clients = []

    @contextmanager
    def plain() -> Iterator[None]:
        try:
            yield
        finally:
            cleaned.append("with")

    @asynccontextmanager
    async def awaited() -> AsyncIterator[None]:
        try:
            yield
        finally:
            cleaned.append("async with")

    async def worker(client: AsyncClient) -> None:
        clients.append(weakref.ref(client))
        gc.collect()
        try:
            async with awaited():
                with plain():
                    await asyncio.sleep(1)
        finally:
            cleaned.append("finally")

    @simulate(seeds=1)
    async def run(sim: Sim) -> None:
        sim.process("a", worker)

    run()
    gc.collect()
    assert cleaned == ["with", "async with", "finally"]  # only from the restarted process
    assert [client_ref() for client_ref in clients] == [None, None]


@pytest.mark.slow
@pytest.mark.parametrize("error", [RaftkvError("x"), ExceptionGroup("tasks", [RaftkvError("x")])])
@without_faults
async def test_process_raising_raftkv_error_is_restarted_with_new_client(sim: Sim, error: Exception) -> None:
    starts = []

    async def worker(client: AsyncClient) -> None:
        starts.append(client)
        if len(starts) < 3:
            raise error

    sim.process("a", worker)
    sim.eventually(lambda: len(set(starts)) == 3)


async def divide() -> float:
    return 1 / 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("act", "told"),
    [
        (lambda sim: 1 / 0, "a raises ZeroDivisionError"),
        (lambda sim: asyncio.ensure_future(divide()), "A task of a raises ZeroDivisionError"),
        (lambda sim: asyncio.get_running_loop().call_soon(lambda: 1 / 0), "a raises ZeroDivisionError"),
        (lambda sim: pytest.fail("no"), "a raises Failed: no"),
        (lambda sim: sys.exit(3), "a raises SystemExit: 3"),
        (lambda sim: sim.always(lambda: {}.get("missing")), "returns None"),
        (lambda sim: sim.always(divide), "use sim.eventually"),
        (lambda sim: sim.always(True), "expected a function"),
        (lambda sim: sim.eventually(lambda: False), "is false"),
        (lambda sim: sim.eventually(divide), "raises ZeroDivisionError"),
        (lambda sim: sim.eventually(asyncio.Event().wait), "hasn't returned"),
        (lambda sim: sim.process("n1", divide), "is in use"),
        (lambda sim: sim.process("b", id), "async def"),
    ],
)
def test_exception_failed_check_or_api_misuse_fails_simulation_with_reason(act: Any, told: str) -> None:
    @without_faults
    async def run(sim: Sim) -> None:
        async def worker(client: AsyncClient) -> None:
            act(sim)
            await asyncio.sleep(1)

        sim.process("a", worker)

    with pytest.raises(SimulationFailed, match=told):
        run()


@pytest.mark.slow
def test_always_invariant_is_checked_between_consecutive_callbacks() -> None:
    @without_faults
    async def run(sim: Sim) -> None:
        state: list[int] = []
        sim.always(lambda: not state)
        asyncio.get_running_loop().call_soon(state.append, 1)
        asyncio.get_running_loop().call_soon(state.clear)

    with pytest.raises(SimulationFailed, match=r"with state = \[1\]"):
        run()


@pytest.mark.slow
@without_faults
async def test_eventually_waits_for_slow_processes(sim: Sim) -> None:
    done = []

    async def worker(client: AsyncClient) -> None:
        done.append(await asyncio.sleep(100))

    sim.process("a", worker)
    sim.eventually(lambda: done)


@pytest.mark.slow
def test_simulation_detects_double_increment_after_outage_loses_response(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    inject_single_fault(monkeypatch, "commit", "outage")

    async def worker(client: AsyncClient) -> None:
        assert (await client.increment("n")).value == 1

    @simulate(seeds=20)
    async def run(sim: Sim) -> None:
        sim.process("a", worker)

    with pytest.raises(SimulationFailed, match=r"(?s)n3 is killed.*outcome unknown.*→ 2"):
        run()


@pytest.mark.deep
@pytest.mark.parametrize(
    "kind", sorted({*faults._FAULTS_BY_TRIGGER["step"], *faults._FAULTS_BY_TRIGGER["commit"]})
)
def test_each_client_call_or_commit_fault_type_can_delay_write_when_injected_at_client_call(
    monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    inject_single_fault(monkeypatch, "step", kind)
    limit_s = 0.03 if kind in ("kill_node", "kill_leader") else 0.2

    @simulate(seeds=20)
    async def run(sim: Sim) -> None:
        async def worker(client: AsyncClient, began_s: float) -> None:
            await client.put("k", "v")
            assert sim.now - began_s < limit_s

        sim.process("a", worker, sim.now)

    with pytest.raises(SimulationFailed, match="with 1 fault"):
        run()


@pytest.mark.slow
@without_faults
async def test_paused_process_does_not_enter_with_block_holding_expired_lock(sim: Sim) -> None:
    first = sim.client().lock("x")
    seen = []
    await first.acquire()

    async def worker(client: AsyncClient) -> None:
        seen.append(asyncio.get_running_loop())
        async with client.lock("x", ttl=2) as lock:
            seen.append(lock.lost)

    sim.process("a", worker)
    await asyncio.sleep(0.8)
    seen[0].pause()
    await first.release()  # the response waits in its socket
    await asyncio.sleep(5)
    seen[0].resume()
    sim.always(lambda: True not in seen)
    sim.eventually(lambda: False in seen)


@pytest.mark.slow
def test_recorded_history_is_linearizable_and_tampered_history_is_not(tmp_path: Path) -> None:
    @simulate(seeds=scaled(10), record=tmp_path)
    async def run(sim: Sim) -> None:
        async def worker(client: AsyncClient) -> None:
            for _ in range(2):
                with suppress(RaftkvError):
                    item = await client.get("k")
                    await client.put("k", str(sim.rng.random()), if_revision=item.mod_revision if item else 0)
                    await client.increment("n")
                    await client.get("n")
            await client.delete("k")

        for name in "ab":
            sim.process(name, worker)

        @sim.eventually
        async def is_linearizable() -> None:
            await sim.client().get("k")
            *earlier, last = sim.history
            assert {operation.key for operation in earlier} == {b"k"}
            assert verify.check([*earlier, last])
            assert not verify.check([*earlier, replace(last, result=ReadResult(Item(b"never written")))])

    run()
    assert (
        ": linearizable" in CliRunner().invoke(main, ["verify", str(tmp_path / "run.history.jsonl")]).stdout
    )


@pytest.mark.slow
def test_history_covers_touches_and_puts_that_keep_the_ttl() -> None:
    @simulate(seeds=scaled(6))
    async def run(sim: Sim) -> None:
        async def worker(client: AsyncClient) -> None:
            for _ in range(3):
                with suppress(RaftkvError):
                    if await client.touch("login", ttl=0.5) is None:
                        await client.put("login", str(sim.rng.random()), ttl=0.3)
                    await asyncio.sleep(sim.rng.random())
                    await client.put("login", str(sim.rng.random()), keep_ttl=True)
            with suppress(RaftkvError):
                await client.put("made temporary", "")
                await client.touch("made temporary", ttl=5)

        for name in "ab":
            sim.process(name, worker)

        @sim.eventually
        async def is_linearizable() -> None:
            await sim.client().touch("login")
            *earlier, last = sim.history
            assert last.key == b"login"
            assert verify.check([*earlier, last])
            assert not verify.check([*earlier, replace(last, result=ReadResult(Item(b"never written")))])

    run()


@pytest.mark.slow
def test_failure_caused_by_state_shared_across_seeds_includes_hint() -> None:
    seeds = []

    @simulate(seeds=5)
    async def run(sim: Sim) -> None:
        seeds.append(sim.seed)
        assert len(seeds) != 2

    with pytest.raises(SimulationFailed, match="Create all state within"):
        run()


async def deadlock(client: AsyncClient) -> None:
    async with client.lock("x"), client.lock("x"):
        pass


@pytest.mark.slow
@pytest.mark.parametrize(
    ("worker", "replay", "told"),
    [
        (lambda client: client.delete_range(), "0:none", "keeps crashing even without faults: BadRequest"),
        (lambda client: asyncio.sleep(86_400), "0:none", "what follows isn't tested"),
        (deadlock, "0:none", "deadlock"),
        (lambda client: client.get("k"), "0:99", "weren't injected"),
    ],
)
def test_simulation_warns_of_crash_loop_long_sleep_deadlock_or_unused_faults(
    worker: Any, replay: str, told: str
) -> None:
    @simulate(replay=replay)
    async def run(sim: Sim) -> None:
        sim.process("a", worker)

    with pytest.warns(UserWarning, match=told):
        run()


@pytest.mark.slow
def test_default_simulation_duration_suffices_to_detect_error_after_200_second_sleep() -> None:
    async def worker(client: AsyncClient) -> None:
        await asyncio.sleep(200)
        await divide()

    @simulate(replay="0:none")
    async def run(sim: Sim) -> None:
        sim.process("a", worker)

    with pytest.raises(SimulationFailed, match="ZeroDivisionError"):
        run()


@pytest.mark.slow
@without_faults
async def test_processes_can_share_asyncio_event_and_see_only_their_own_tasks(sim: Sim) -> None:
    ready = asyncio.Event()
    tasks = []

    async def worker(client: AsyncClient) -> None:
        await ready.wait()
        tasks.append(len(asyncio.all_tasks()))

    for name in "ab":
        sim.process(name, worker)
    asyncio.get_running_loop().call_later(1, ready.set)
    sim.eventually(lambda: tasks == [1, 1])


@pytest.mark.slow
@without_faults
async def test_simulated_cluster_accepts_large_values_and_snapshot_request(sim: Sim) -> None:
    for _ in range(4):
        await sim.client().put("k", b"v" * 900_000)
    await sim.client().take_snapshot()


def test_replay_from_other_python_version_is_rejected() -> None:
    with pytest.raises(ValueError, match=r"from Python 3\.1,"):
        simulate(replay="3:1@python3.1")


@pytest.mark.slow
def test_event_loop_of_each_seed_is_freed_before_next_seed() -> None:
    loops: weakref.WeakSet[object] = weakref.WeakSet()

    @simulate(seeds=3)
    async def run(sim: Sim) -> None:
        assert len(loops) == 0
        loops.add(asyncio.get_running_loop())
        sim.process("a", lambda client: client.put("k", "v"))

    run()
