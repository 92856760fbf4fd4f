"""Plays simulations, in several processes if wanted, and reports how they went."""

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
from raftkv.sim.probes import record_logs
from raftkv.sim.run import Simulation
from raftkv.sim.sharding.first_sharding import InitialShardingSimulation
from raftkv.sim.sharding.groups import ShardedSimulation
from raftkv.sim.world.plan import ScheduledFault
from raftkv.sim.world.story import Story

# By default, one in this many seeds with a single group is a run that checks the history.
HISTORY_EVERY = 8

# One in this many seeds with two groups lists keys at lagging nodes during the first sharding.
FIRST_SHARDING_EVERY = 4

AnySimulation = Simulation | ShardedSimulation | HistorySimulation


@dataclass(frozen=True, slots=True)
class SimulationReport:
    """The result of one seed. ``failure`` is one line, or None."""

    seed: int
    failure: str | None

    # This is the hash of the whole trace.
    digest: str
    events: int
    virtual_ms: float
    outcomes: Mapping[str, int]
    size: int  # nodes

    # These faults were injected, in this order.
    faults: tuple[ScheduledFault, ...] = ()
    probes: Counter[str] = field(default_factory=Counter)

    # This is the end of the trace, and the traceback of a failure.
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
    """Runs one seed with all its faults, or only with those whose numbers are in ``only``.

    ``consensus`` is raft, paxos or mixed. With several ``groups``, the store is sharded. With ``history``, it
    is a run with archives, which draws its own groups. If ``history`` is None, every eighth seed is such a
    run, unless there are several ``groups``.
    """
    return play_and_report(_create_simulation(seed, only, consensus, groups, history))


def _create_simulation(
    seed: int, only: frozenset[int] | None, consensus: str, groups: int, history: bool | None
) -> AnySimulation:
    if history or (history is None and groups == 1 and seed % HISTORY_EVERY == HISTORY_EVERY - 1):
        return HistorySimulation(seed, only, consensus)
    if groups == 2 and seed % FIRST_SHARDING_EVERY == FIRST_SHARDING_EVERY - 1:
        return InitialShardingSimulation(seed, groups, only, consensus)
    return (
        Simulation(seed, only, consensus) if groups == 1 else ShardedSimulation(seed, groups, only, consensus)
    )


def play_and_report(sim: AnySimulation) -> SimulationReport:
    """Plays ``sim``, and returns its report. Errors aren't raised but reported, as ``SimulationReport.failure``."""
    failure = None
    details = ""
    try:
        # A run is short, and looking for reference cycles would take a tenth of its time.
        with gc_disabled(), record_logs(sim.world):
            try:
                sim.play()
            finally:
                for cluster in sim.groups:
                    cluster.close()
    except Exception as error:
        failure, details = f"{type(error).__name__}: {error}", "\n\n" + traceback.format_exc().rstrip()
    return SimulationReport(
        seed=sim.seed,
        failure=failure,
        digest=sim.world.digest,
        events=sim.world.events,
        virtual_ms=sim.world.now_ms,
        outcomes=sim.clients.outcomes,
        size=sum(cluster.plan.size for cluster in sim.groups),
        faults=tuple(fault for cluster in sim.groups for fault in cluster.faults.injected),
        probes=sim.world.probes,
        trace=sim.world.trace_tail + details,
    )


def record_story(
    seed: int, only: frozenset[int] | None, consensus: str, groups: int, history: bool | None = False
) -> Story:
    """Runs a seed as ``play`` does, and returns its story, with all messages between nodes but heartbeats."""
    sim = _create_simulation(seed, only, consensus, groups, history)
    world = sim.world
    world.has_details = True
    failure = play_and_report(sim).failure or ""
    lanes = sorted({name for step in world.steps for name in (step.node, *step.others) if name})
    return Story(f"Seed {sim.seed}", lanes, world.steps, failure=failure, end_ms=round(world.now_ms))


def play_seeds(
    seeds: Sequence[int], play_one: Callable[[int], SimulationReport], jobs: int | None = None
) -> Iterator[SimulationReport]:
    """Yields the reports of ``seeds`` in order, using ``jobs`` processes (default: one per core)."""
    jobs = min(jobs or os.cpu_count() or 1, len(seeds))
    if jobs <= 1:
        yield from map(play_one, seeds)
        return
    # The pool starts new interpreters, because forking a process with threads can cause a deadlock.
    with get_context("spawn").Pool(jobs) as pool:
        yield from pool.imap(play_one, seeds, chunksize=max(1, min(16, len(seeds) // (8 * jobs))))
