"""Plays simulations, in several processes if wanted, and reports how they went."""

from __future__ import annotations

import gc
import os
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from multiprocessing import get_context
from typing import Protocol

from raftkv.sim.plan import ScheduledFault
from raftkv.sim.probes import record_logs
from raftkv.sim.story import Story
from raftkv.sim.world import World

SHOWN_LINES = 60


@dataclass(frozen=True, slots=True)
class Report:
    """The result of one seed. ``failure`` is one line, or None."""

    seed: int
    failure: str | None
    digest: str  # of the whole trace
    events: int
    virtual_ms: float
    outcomes: Mapping[str, int]
    size: int
    faults: tuple[ScheduledFault, ...] = ()  # that were injected, in order
    probes: Counter[str] = field(default_factory=Counter)
    trace: str = ""  # its end, and the traceback of a failure


class Playable(Protocol):
    """What a seed determines."""

    seed: int
    world: World

    @property
    def outcomes(self) -> Mapping[str, int]: ...

    @property
    def size(self) -> int:
        """The number of nodes."""
        ...

    @property
    def injected(self) -> tuple[ScheduledFault, ...]: ...

    def play(self) -> None:
        """Raises whatever went wrong."""
        ...

    def close(self) -> None: ...


def report(sim: Playable) -> Report:
    """Play ``sim``. Errors aren't raised but reported, as ``Report.failure``."""
    collects_garbage = gc.isenabled()
    gc.disable()  # a run is short, and looking for reference cycles would take a tenth of its time
    failure: Exception | None = None
    try:
        with record_logs(sim.world):
            try:
                sim.play()
            finally:
                sim.close()
    except Exception as error:
        failure = error
    finally:
        if collects_garbage:
            gc.enable()
    trace = sim.world.trace.end(SHOWN_LINES)
    if failure is not None:
        trace += ["", "".join(traceback.format_exception(failure)).rstrip()]
    return Report(
        seed=sim.seed,
        failure=None if failure is None else f"{type(failure).__name__}: {failure}",
        digest=sim.world.trace.digest,
        events=sim.world.events,
        virtual_ms=sim.world.now_ms,
        outcomes=sim.outcomes,
        size=sim.size,
        faults=sim.injected,
        probes=sim.world.probes,
        trace="\n".join(trace),
    )


def record(sim: Playable) -> Story:
    """Play ``sim``, and return its story, with the messages between nodes except heartbeats."""
    world = sim.world
    world.has_details = True
    failure = report(sim).failure or ""
    lanes = sorted({name for step in world.steps for name in (step.node, *step.others) if name})
    return Story(f"Seed {sim.seed}", lanes, world.steps, failure=failure, end_ms=round(world.now_ms))


def play_all(
    seeds: Sequence[int], play_one: Callable[[int], Report], jobs: int | None = None
) -> Iterator[Report]:
    """The reports of ``seeds``, in order, from ``jobs`` processes (default: one per core)."""
    jobs = min(jobs or os.cpu_count() or 1, len(seeds))
    if jobs <= 1:
        yield from map(play_one, seeds)
        return
    # NB: new interpreters, because forking a process with threads can cause a deadlock.
    with get_context("spawn").Pool(jobs) as pool:
        yield from pool.imap(play_one, seeds, chunksize=max(1, min(16, len(seeds) // (8 * jobs))))
