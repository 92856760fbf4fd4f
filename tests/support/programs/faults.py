"""Helpers that control which faults are injected into simulated programs."""

import pytest

from raftkv.sim.programs import faults
from raftkv.testing import simulate

without_faults = simulate(replay="0:none", duration=4)


def inject_single_fault(monkeypatch: pytest.MonkeyPatch, trigger: str, kind: str) -> None:
    """Inject a single fault of type ``kind`` per seed, at the first occurrence of ``trigger``."""
    monkeypatch.setattr(faults, "_FAULTS_BY_TRIGGER", {trigger: (kind,)})
    monkeypatch.setattr(faults, "_DEPLOY_TRIGGERS", ())
    monkeypatch.setattr(faults, "_BALANCER_PROBABILITY", 0)
    monkeypatch.setattr(faults, "_FOREIGN_SERVER_PROBABILITY", 0)
    monkeypatch.setattr(faults, "_REJECTION_PROBABILITY", 0)
    monkeypatch.setattr(faults, "_FAULT_COUNT_CHOICES", (1,))
    monkeypatch.setattr(faults, "_OCCURRENCE_NUMBER_LIMITS", (1,))
