"""Tests that a long simulation shows its progress."""

from types import SimpleNamespace

import pytest

from raftkv.testing import Sim, options, simulate, simulation


@pytest.mark.slow
def test_progress_is_shown_once_per_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    lines: list[str] = []
    runs: list[Sim] = []
    monkeypatch.setattr(options, "current", options.SimulationOptions(show_progress=lines.append))
    monkeypatch.setattr(simulation, "time", SimpleNamespace(monotonic=lambda: 6.0 * len(runs)))

    @simulate(seeds=5)
    async def slow(sim: Sim) -> None:
        runs.append(sim)
        sim.process("reader", lambda client: client.get("k"))

    slow()
    assert lines == ["slow: 2 of 5 seeds passed", "slow: 4 of 5 seeds passed"]
