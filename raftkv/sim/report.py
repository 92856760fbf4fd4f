"""Runs simulations by seed, optionally in parallel processes, and reports their results."""

import gc
import os
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from multiprocessing import get_context

from raftkv.sim.history.run import HistorySimulation
from raftkv.sim.probes import redirect_logs_to_trace
from raftkv.sim.run import Simulation, summarize_groups
from raftkv.sim.sharding.first_sharding import InitialShardingSimulation
from raftkv.sim.sharding.groups import ShardedSimulation
from raftkv.sim.ttls.run import TtlSimulation
from raftkv.sim.world.plan import ScheduledFault
from raftkv.sim.world.story import RecordedTrace

# If ``test_history`` is None, one in this many single-group seeds runs a ``HistorySimulation``, and the
# seed before it a ``TtlSimulation``.
HISTORY_SEED_INTERVAL = 8

# One in this many two-group seeds runs an ``InitialShardingSimulation``, which lists keys on lagging nodes
# while the store is first sharded.
INITIAL_SHARDING_SEED_INTERVAL = 4

# Seeds are sent to the processes in chunks, which are kept small to balance the load.
_MAX_CHUNK_SEEDS = 16
_CHUNKS_PER_PROCESS = 8

AnySimulation = Simulation | ShardedSimulation | HistorySimulation | TtlSimulation


@dataclass(frozen=True, slots=True)
class SimulationReport:
    """The result of one seed. ``failure`` is a one-line error description, or None if the run passed."""

    seed: int
    failure: str | None

    # Hash of the whole trace.
    digest: str
    # The length of the run, in simulator events and in simulated time.
    event_count: int
    virtual_ms: float
    # The number of client requests, by outcome.
    outcomes: Mapping[str, int]
    node_count: int

    # The attempted faults, ordered by Raft group and then by time.
    faults: tuple[ScheduledFault, ...] = ()
    # Coverage counters: how often each rare situation occurred.
    probes: Counter[str] = field(default_factory=Counter)

    # The last lines of the trace, followed by the traceback if the run failed.
    trace: str = ""

    @property
    def fault_numbers(self) -> list[int]:
        """The numbers that select ``faults``. Each group numbers its own, so one may select several."""
        return sorted({fault.number for fault in self.faults})


@contextmanager
def gc_disabled() -> Iterator[None]:
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def simulate_seed(
    seed: int,
    fault_numbers: frozenset[int] | None = None,
    consensus: str = "raft",
    group_count: int = 1,
    test_history: bool | None = False,
) -> SimulationReport:
    """Run the simulation for one seed, and return its report.

    Args:
        seed: Determines everything that happens in the run.
        fault_numbers: Which of the scheduled faults to inject, or None for all of them.
        consensus: The election algorithms; see ``parse_algorithms``.
        group_count: The number of Raft groups. With more than one, the store is sharded.
        test_history: Whether to test the on-disk history of keys, in a ``HistorySimulation``, which chooses
            its own number of groups. None lets the seed decide, which may also choose a ``TtlSimulation``.
    """
    return run_and_report(_create_simulation(seed, fault_numbers, consensus, group_count, test_history))


def _create_simulation(
    seed: int,
    fault_numbers: frozenset[int] | None,
    consensus: str,
    group_count: int,
    test_history: bool | None,
) -> AnySimulation:
    if test_history is None and group_count == 1:
        if (seed + 2) % HISTORY_SEED_INTERVAL == 0:
            return TtlSimulation(seed, fault_numbers, consensus)
        test_history = (seed + 1) % HISTORY_SEED_INTERVAL == 0
    if test_history:
        return HistorySimulation(seed, fault_numbers, consensus)
    if group_count == 1:
        return Simulation(seed, fault_numbers, consensus)
    if group_count == 2 and (seed + 1) % INITIAL_SHARDING_SEED_INTERVAL == 0:
        return InitialShardingSimulation(seed, group_count, fault_numbers, consensus)
    return ShardedSimulation(seed, group_count, fault_numbers, consensus)


def run_and_report(sim: AnySimulation) -> SimulationReport:
    """Run ``sim`` and return its report. An exception is caught and reported in the ``failure`` field."""
    failure = None
    traceback_text = ""
    try:
        # Runs are short enough to do without the cyclic GC, which would take a tenth of their time.
        with gc_disabled(), redirect_logs_to_trace(sim.world):
            try:
                sim.play()
            finally:
                for group in sim.groups:
                    group.close()
    except Exception as error:
        failure = f"{type(error).__name__}: {error}"
        traceback_text = "\n\n" + traceback.format_exc().rstrip()
    return SimulationReport(
        seed=sim.seed,
        failure=failure,
        digest=sim.world.trace_digest,
        event_count=sim.world.executed_event_count,
        virtual_ms=sim.world.now_ms,
        outcomes=sim.clients.outcomes,
        node_count=sum(group.plan.size for group in sim.groups),
        faults=tuple(fault for group in sim.groups for fault in group.faults.attempted_faults),
        probes=sim.world.probes,
        trace=sim.world.trace_tail + traceback_text,
    )


def record_simulation(
    seed: int,
    fault_numbers: frozenset[int] | None,
    consensus: str,
    group_count: int,
    test_history: bool | None = False,
) -> RecordedTrace:
    """Run a seed like ``simulate_seed``, and return its events for display as a sequence diagram."""
    sim = _create_simulation(seed, fault_numbers, consensus, group_count, test_history)
    world = sim.world
    # Also record peer messages, except for periodic ones such as heartbeats.
    world.is_story_detailed = True
    world.summarize_cluster = lambda: summarize_groups(sim.groups)
    failure = run_and_report(sim).failure or ""
    actors = sorted({name for step in world.timeline_events for name in (step.node, *step.others) if name})
    return RecordedTrace(
        f"Seed {sim.seed}",
        actors,
        world.timeline_events,
        failure=failure,
        end_ms=round(world.now_ms),
        caption=f"Simulated nodes start, and serve clients while seed {sim.seed} chooses random faults.",
    )


def simulate_in_parallel(
    seeds: Sequence[int], run_one_seed: Callable[[int], SimulationReport], jobs: int | None = None
) -> Iterator[SimulationReport]:
    """Run ``seeds`` in ``jobs`` processes (default: one per CPU), and yield their reports in order."""
    jobs = min(jobs or os.cpu_count() or 1, len(seeds))
    if jobs <= 1:
        yield from map(run_one_seed, seeds)
        return
    # Spawn new interpreters, because forking a multithreaded process can deadlock.
    with get_context("spawn").Pool(jobs) as pool:
        chunk_size = max(1, min(_MAX_CHUNK_SEEDS, len(seeds) // (_CHUNKS_PER_PROCESS * jobs)))
        yield from pool.imap(run_one_seed, seeds, chunksize=chunk_size)
