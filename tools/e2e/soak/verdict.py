"""Judges the samples of a run: whether the processes have stopped growing, and whether the limits were hit.

All cycles have the same load and the same events. So a leak raises a process's usage in each of them, while
a cache or a pool raises it once. Bursts only add to the usage, so a cycle counts with its floor.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from tools.e2e.soak.samples import Recording

# The earlier cycles are for warming up.
JUDGED_CYCLES = 3

MIN_WRAPS = 3
MIN_SAMPLES = 10


class Resource(NamedTuple):
    """A field of ``Usage``, which is shown in multiples of ``unit``.

    A floor may rise by ``noise`` in each cycle, and by ``step`` in the last one alone. If ``is_relative``,
    both are shares of the first floor.
    """

    field: str
    title: str
    noise: float
    step: float
    unit: int = 1
    is_relative: bool = False


RESOURCES = MEMORY, FILES, SOCKETS, THREADS = (
    Resource("memory_bytes", "memory (MiB)", noise=0.01, step=0.1, unit=1 << 20, is_relative=True),
    Resource("files", "open files", noise=0, step=3),
    # The proxy decides which node gets a connection, and how long it keeps an idle one.
    Resource("sockets", "sockets", noise=2, step=10),
    Resource("threads", "threads", noise=0, step=3),
)


def floor(values: Iterable[float]) -> float:
    """Return the lower quartile. Unlike the minimum, it ignores a moment without connections."""
    ordered = sorted(values)
    return ordered[len(ordered) // 4]


def is_growing(floors: Sequence[float], resource: Resource) -> bool:
    """Whether the floors of successive cycles rise each time, or rise steeply at the end."""
    scale = floors[0] if resource.is_relative else 1
    rises = [(later - earlier) / scale for earlier, later in pairwise(floors)]
    return min(rises) > resource.noise or rises[-1] > resource.step


def floors_of(recording: Recording, process: str, resource: Resource) -> list[float]:
    """Return the floor of each judged cycle, in the resource's unit."""
    cycles = [recording.during(each.begin_s, each.end_s) for each in recording.cycles[-JUDGED_CYCLES:]]
    return [
        floor(getattr(each.usage[process], resource.field) for each in samples) / resource.unit
        for samples in cycles
    ]


def count_wraps(kept: Iterable[tuple[float, float]]) -> int:
    """Count how often all that was kept has been replaced, from pairs of the oldest and newest position."""
    wraps = 0
    mark = None
    for oldest, newest in kept:
        if mark is None:
            mark = newest
        elif oldest > mark:
            wraps = wraps + 1
            mark = newest
    return wraps


def wraps_of(recording: Recording) -> dict[str, int]:
    """Count the wraps since the upgrade, by the name of what wraps."""
    samples = recording.during(recording.cycles[0].begin_s, recording.cycles[-1].end_s)
    names = sorted({name for each in recording.samples for name in each.kept})
    return {name: count_wraps(each.kept[name] for each in samples if name in each.kept) for name in names}


def violations_of(recording: Recording) -> Iterator[str]:
    if recording.ending is None:
        yield "the run has not reached its end"
        return
    cycles = [recording.during(each.begin_s, each.end_s) for each in recording.cycles]
    if len(cycles) < JUDGED_CYCLES or min(map(len, cycles)) < MIN_SAMPLES:
        yield "the run has too few samples"
        return
    for name, wraps in wraps_of(recording).items():
        if wraps < MIN_WRAPS:
            yield f"the {name} has wrapped around {wraps} times, but {MIN_WRAPS} are needed"
    for process in recording.ending.lasting:
        usages = [each.usage.get(process) for samples in cycles for each in samples]
        if None in usages or len({each.pid for each in usages if each}) > 1:
            yield f"{process} has not run from the upgrade to the end"
            continue
        for resource in RESOURCES:
            floors = floors_of(recording, process, resource)
            if is_growing(floors, resource):
                yield f"{process} still grows in {resource.title}: {floors_text(floors, resource)}"


def floors_text(floors: Sequence[float], resource: Resource) -> str:
    return ", ".join(f"{each:.1f}" if resource.is_relative else f"{each:g}" for each in floors)
