"""Entry points that run (*play*) simulator seeds, optionally in parallel processes, and report the results.

A *group* is one cluster. A sharded store has several groups.
"""

from __future__ import annotations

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
from raftkv.sim.run import Simulation
from raftkv.sim.sharding.first_sharding import InitialShardingSimulation
from raftkv.sim.sharding.groups import ShardedSimulation
from raftkv.sim.world.plan import ScheduledFault
from raftkv.sim.world.story import Story

# With ``history=None``, one in this many single-group seeds runs a ``HistorySimulation``.
HISTORY_SEED_INTERVAL = 8

# One in this many two-group seeds runs an ``InitialShardingSimulation``, which lists keys on lagging nodes
# while the store is first sharded.
INITIAL_SHARDING_SEED_INTERVAL = 4

# Seeds are sent to the processes in chunks, which are kept small to balance the load.
_MAX_CHUNK_SEEDS = 16
_CHUNKS_PER_PROCESS = 8

AnySimulation = Simulation | ShardedSimulation | HistorySimulation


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

    # The attempted faults, cluster by cluster, each in chronological order.
    faults: tuple[ScheduledFault, ...] = ()
    # How often each coverage probe (a named rare event) was hit.
    probes: Counter[str] = field(default_factory=Counter)

    # The last lines of the trace, followed by the traceback if the run failed.
    trace: str = ""


@contextmanager
def gc_disabled() -> Iterator[None]:
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def play(
    seed: int,
    only: frozenset[int] | None = None,
    consensus: str = "raft",
    groups: int = 1,
    history: bool | None = False,
) -> SimulationReport:
    """Run the simulation for one seed, and return its report.

    Args:
        seed: Determines everything that happens in the run.
        only: The ``number`` of each scheduled fault to inject, or None for all of them.
        consensus: "raft", "paxos" or "mixed".
        groups: The number of groups. With more than one, the store is sharded.
        history: Whether to run a ``HistorySimulation``, which tests the on-disk history of keys and chooses
            its own number of groups. None selects it for one in ``HISTORY_SEED_INTERVAL`` seeds, provided
            that ``groups`` is 1.
    """
    return play_and_report(_create_simulation(seed, only, consensus, groups, history))


def _create_simulation(
    seed: int, only: frozenset[int] | None, consensus: str, groups: int, history: bool | None
) -> AnySimulation:
    is_history_seed = groups == 1 and seed % HISTORY_SEED_INTERVAL == HISTORY_SEED_INTERVAL - 1
    if history or (history is None and is_history_seed):
        return HistorySimulation(seed, only, consensus)
    if groups == 2 and seed % INITIAL_SHARDING_SEED_INTERVAL == INITIAL_SHARDING_SEED_INTERVAL - 1:
        return InitialShardingSimulation(seed, groups, only, consensus)
    if groups == 1:
        return Simulation(seed, only, consensus)
    return ShardedSimulation(seed, groups, only, consensus)


def play_and_report(sim: AnySimulation) -> SimulationReport:
    """Run ``sim`` and return its report. An exception is caught and reported in the ``failure`` field."""
    failure = None
    traceback_text = ""
    try:
        # Runs are short enough to do without the cyclic garbage collector, which would take a tenth of their
        # time.
        with gc_disabled(), redirect_logs_to_trace(sim.world):
            try:
                sim.play()
            finally:
                for cluster in sim.groups:
                    cluster.close()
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
        node_count=sum(cluster.plan.size for cluster in sim.groups),
        faults=tuple(fault for cluster in sim.groups for fault in cluster.faults.attempted_faults),
        probes=sim.world.probes,
        trace=sim.world.trace_tail + traceback_text,
    )


def record_story(
    seed: int, only: frozenset[int] | None, consensus: str, groups: int, history: bool | None = False
) -> Story:
    """Run a seed like ``play``, and return its *story*: a step-by-step record of the run, for display."""
    sim = _create_simulation(seed, only, consensus, groups, history)
    world = sim.world
    # Also record all peer messages except heartbeats.
    world.is_story_detailed = True
    failure = play_and_report(sim).failure or ""
    # As in a sequence diagram, each participant gets a lane.
    lanes = sorted({name for step in world.story_events for name in (step.node, *step.others) if name})
    return Story(f"Seed {sim.seed}", lanes, world.story_events, failure=failure, end_ms=round(world.now_ms))


def play_seeds(
    seeds: Sequence[int], play_one: Callable[[int], SimulationReport], jobs: int | None = None
) -> Iterator[SimulationReport]:
    """Run ``seeds`` in ``jobs`` processes (default: one per CPU), and yield their reports in order."""
    jobs = min(jobs or os.cpu_count() or 1, len(seeds))
    if jobs <= 1:
        yield from map(play_one, seeds)
        return
    # Spawn new interpreters, because forking a multithreaded process can deadlock.
    with get_context("spawn").Pool(jobs) as pool:
        chunk_size = max(1, min(_MAX_CHUNK_SEEDS, len(seeds) // (_CHUNKS_PER_PROCESS * jobs)))
        yield from pool.imap(play_one, seeds, chunksize=chunk_size)
