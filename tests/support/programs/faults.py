"""Chooses the faults of simulated programs."""

from __future__ import annotations

import pytest

from raftkv.sim.programs import faults
from raftkv.testing import simulate

without_faults = simulate(replay="0:none", duration=4)


def only(monkeypatch: pytest.MonkeyPatch, occasion: str, kind: str) -> None:
    """Each seed has one fault, at the first such occasion."""
    monkeypatch.setattr(faults, "_FAULTS_BY_TRIGGER", {occasion: (kind,)})
    monkeypatch.setattr(faults, "_DEPLOY_TRIGGERS", ())
    monkeypatch.setattr(faults, "_BALANCER_PROBABILITY", 0)
    monkeypatch.setattr(faults, "_FOREIGN_SERVER_PROBABILITY", 0)
    monkeypatch.setattr(faults, "_REFUSAL_PROBABILITY", 0)
    monkeypatch.setattr(faults, "_FAULT_COUNT_CHOICES", (1,))
    monkeypatch.setattr(faults, "_OCCURRENCE_NUMBER_LIMITS", (1,))
