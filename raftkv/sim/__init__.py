"""Deterministic, single-threaded cluster simulation: real nodes with a virtual clock, network and disks.

The same seed and commit always produce the same run, byte for byte: all randomness is derived from the seed,
all time comes from ``SimWorld``, and no iteration order varies between processes. ``simulate_seed`` runs one
seed, and ``raftkv simulate`` runs many.

A *plan* is the configuration of a run, drawn from its seed (``world/plan.py``). A *probe* counts how often a
run reaches a rare situation (``probes.py``).
"""

import raftkv.server  # noqa: F401 - imported first, because its error says how to install missing packages
from raftkv.sim.report import SimulationReport, simulate_seed

__all__ = ["SimulationReport", "simulate_seed"]
