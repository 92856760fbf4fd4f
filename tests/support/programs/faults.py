"""Chooses the faults of simulated programs."""

from __future__ import annotations

import pytest

from raftkv.sim.programs import faults
from raftkv.testing import simulate

without_faults = simulate(replay="0:none", duration=4)


def only(monkeypatch: pytest.MonkeyPatch, occasion: str, kind: str) -> None:
    """Each seed has one fault, at the first such occasion."""
    monkeypatch.setattr(faults, "_KINDS", {occasion: (kind,)})
    monkeypatch.setattr(faults, "_DEPLOYED_AT", ())
    monkeypatch.setattr(faults, "_WITH_BALANCER", 0)
    monkeypatch.setattr(faults, "_WITH_FOREIGN_SERVER", 0)
    monkeypatch.setattr(faults, "_WITH_REFUSAL", 0)
    monkeypatch.setattr(faults, "_COUNTS", (1,))
    monkeypatch.setattr(faults, "_LAST_OCCASIONS", (1,))
