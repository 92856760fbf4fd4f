"""Simulates whole clusters in one thread: real nodes with a virtual clock, network and disks.

The same seed and commit always give the same run, byte for byte: all random numbers come from
``random.Random(seed)``, all time from ``SimWorld``, and no iteration order depends on the process. ``play`` runs
one seed, and ``raftkv simulate`` many.
"""

import raftkv.server  # noqa: F401 - imported first, because its error says how to install missing packages
from raftkv.sim.report import SimulationReport, play

__all__ = ["SimulationReport", "play"]
