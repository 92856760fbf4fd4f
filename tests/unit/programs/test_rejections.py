"""Simulation tests for injected authentication and permission rejections."""

import asyncio

import pytest

from raftkv import AsyncClient, PermissionDenied, Unauthenticated
from raftkv.sim.programs import faults
from raftkv.testing import Sim, simulate
from tests.support.programs.faults import inject_single_fault
from tests.support.scale import scaled
from tools.mutants.rejections import start_long_running_operations


@pytest.mark.slow
def test_injected_auth_rejection_is_transient_and_retried_write_succeeds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    inject_single_fault(monkeypatch, "request", "lose_request")
    monkeypatch.setattr(faults, "_REJECTION_PROBABILITY", 1)
    monkeypatch.setattr(faults, "_REJECTION_TRIGGERS", ("step",))

    @simulate(seeds=2, duration=4)
    async def run(sim: Sim) -> None:
        seen: list[str] = []

        async def write(client: AsyncClient) -> None:
            while "written" not in seen:
                try:
                    await client.put("k", "v")
                    seen.append("written")
                except PermissionDenied, Unauthenticated:
                    seen.append("refused")
                    await asyncio.sleep(1)

        sim.process("writer", write)
        sim.eventually(lambda: (seen[0], seen[-1]) == ("refused", "written"))

    run()


@pytest.mark.slow
def test_long_running_operations_recover_from_auth_rejections_and_other_faults(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(faults, "_REJECTION_PROBABILITY", 1)
    simulate(seeds=scaled(2), duration=20)(start_long_running_operations)()
