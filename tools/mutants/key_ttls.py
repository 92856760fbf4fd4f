"""Mutants of the rules that end a key's TTL on time, for ``table.py``."""

from raftkv.consensus.node import ConsensusNode
from raftkv.database.database import NodeDatabase
from raftkv.server.outages import OutageCounter
from raftkv.sim.report import SimulationReport, run_and_report
from raftkv.sim.ttls.run import TtlSimulation
from raftkv.state_machine.engine import outages
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.sharding import copying, group_membership
from tools.mutants.mutant import Mutant, Patch, edit


def _simulate_ttls(seed: int) -> SimulationReport:
    return run_and_report(TtlSimulation(seed))


_PATCHES: dict[str, Patch] = {
    "TTLs: no requests held after an outage": edit(ConsensusNode, "hold_requests", "= True", "= False"),
    "TTLs: outage counted without a margin": (outages, "OUTAGE_MARGIN_MS", 0),
    "TTLs: a minority's clock trusted": edit(
        OutageCounter, "_measure_offset_ms", "all_ms[-majority]", "own_ms"
    ),
    "TTLs: an old clock report trusted": edit(OutageCounter, "_measure_offset_ms", "_MAX_HOLD_MS", "inf"),
    "TTLs: offset not recorded after a jump": edit(
        OutageCounter,
        "_check_offset",
        "error_ms > _OFFSET_TOLERANCE_MS",
        "30_000 > error_ms > _OFFSET_TOLERANCE_MS",
    ),
    "TTLs: offset not recorded during a stall": edit(
        OutageCounter, "_check_offset", "last_offset_ms = self._appended_offset_ms", "return"
    ),
    "TTLs: in touch at the first heartbeat": edit(OutageCounter, "update", ">= _IN_TOUCH_AFTER_MS", ">= 0"),
    "TTLs: a suspended host isn't noticed": edit(OutageCounter, "update", "self._get_suspended_s()", "0"),
    "TTLs: commands find overdue keys": edit(
        KvMachine, "apply_in_slices", "if self.may_have_overdue_keys:", "if False:"
    ),
    "TTLs: reads find overdue keys": edit(
        NodeDatabase, "expire_overdue_keys", "if self.machine.may_have_overdue_keys:", "if False:"
    ),
    "TTLs: outage during a shard's copy ignored": edit(
        copying, "_iter_renewed_or_empty_leases", "state.last_outage_at_ms", "0"
    ),
    "TTLs: a restored group pauses them": edit(
        group_membership,
        "suspend_leases_unless_member",
        "spare_key_ttls=do_key_ttls_run",
        "spare_key_ttls=False",
    ),
}

ALL = tuple(Mutant(name, (patch,), scenario=_simulate_ttls) for name, patch in _PATCHES.items())
