"""Tests for WebSocket use by the clients of simulated programs."""

import asyncio
import gc
import weakref
from contextlib import suppress
from typing import Any

import pytest

from raftkv import AsyncClient, RaftkvError
from raftkv.sim.world.sockets import ProxyConfig
from raftkv.sim.world.world import SimWorld
from raftkv.testing import Sim, simulate
from tests.support.programs.faults import without_faults


async def count(client: AsyncClient) -> None:
    while True:
        with suppress(RaftkvError):
            await client.increment("count")
        await asyncio.sleep(0.5)


def run_simulation() -> SimWorld:
    """Run a seed in which a client is still open at the end."""
    worlds = []

    @simulate(seeds=1, duration=4)
    async def run(sim: Sim) -> None:
        worlds.append(sim._run.world)
        sim.process("counter", count)

    run()
    assert worlds[0].probes["WebSocket opened"]
    return worlds.pop()


@pytest.mark.slow
def test_http_proxy_variable_does_not_change_simulation_trace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("http_proxy", raising=False)
    monkeypatch.delenv("HTTP_PROXY", raising=False)
    digest = run_simulation().trace_digest
    monkeypatch.setenv("HTTP_PROXY", "http://proxy.invalid:3128")
    assert run_simulation().trace_digest == digest


@pytest.mark.slow
def test_open_websocket_does_not_keep_finished_simulation_in_memory() -> None:
    world = weakref.ref(run_simulation())
    gc.collect()
    assert world() is None


@pytest.mark.slow
@pytest.mark.parametrize("passes_upgrade", [True, False])
def test_calls_use_websocket_only_if_proxy_passes_upgrade(passes_upgrade: bool) -> None:
    @without_faults
    async def run(sim: Sim) -> None:
        sim._run.sockets.proxy = ProxyConfig({"test"}, 60_000.0, "answers", passes_upgrade)
        async with AsyncClient(learn=False) as client:
            over_rest: list[Any] = []
            send_attempt = client._executor.sender.send_attempt
            vars(client._executor.sender)["send_attempt"] = lambda attempt: (
                over_rest.append(attempt) or send_attempt(attempt)
            )  # type: ignore[func-returns-value]
            for number in range(1, 11):
                assert (await client.increment("count")).value == number
                await asyncio.sleep(0.1)
        # One call gets the offer, one opens the socket, and one unlocks its method.
        assert len(over_rest) == (3 if passes_upgrade else 10)

    run()
