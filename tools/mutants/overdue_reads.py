"""Mutants of the search and the deletions that readers share during a sweep, for ``table.py``."""

from raftkv.database import overdue_keys
from raftkv.sim.report import SimulationReport, run_and_report
from raftkv.sim.ttls.run import TtlSimulation
from raftkv.state_machine.store.store import Store
from tools.mutants.mutant import Mutant, Patch, edit


def _simulate_ttls(seed: int) -> SimulationReport:
    return run_and_report(TtlSimulation(seed))


_PATCHES: dict[str, Patch] = {
    "TTLs: reads skip a bucket with leases": edit(
        Store, "_update_lease_indexes", "self._rows.stamp(key)", "pass"
    ),
    "TTLs: reads don't wait for their last batch": edit(
        overdue_keys._ExpiryBatcher, "_peek_overdue", "scan.overdue_lease_ids += reversed(found)", "pass"
    ),
}

ALL = tuple(Mutant(name, (patch,), scenario=_simulate_ttls) for name, patch in _PATCHES.items())
