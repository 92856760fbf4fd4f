"""Pass criteria for a soak run: resource usage has stopped growing, and retention limits were reached.

All cycles have the same load and events, so a leak increases a process's usage in every cycle, whereas a
cache or pool increases it only once. Bursts only add to the usage, so each cycle is represented by its floor:
the lower quartile of its samples.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from tools.e2e.soak.samples import Recording

# Earlier cycles are warm-up.
EVALUATED_CYCLES = 3

MIN_WRAPS = 3
MIN_SAMPLES = 10


class Resource(NamedTuple):
    """A field of ``ResourceUsage`` with its growth tolerances, displayed in multiples of ``unit``.

    The floor may rise by ``noise`` in every cycle, and by ``step`` in the last cycle alone. If
    ``is_relative``, both are fractions of the first floor.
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


def lower_quartile(values: Iterable[float]) -> float:
    """Return the lower quartile. Unlike the minimum, it ignores brief dips, such as in connections."""
    ordered = sorted(values)
    return ordered[len(ordered) // 4]


def is_growing(floors: Sequence[float], resource: Resource) -> bool:
    """Return whether the floor rises in every cycle, or steeply in the last one."""
    scale = floors[0] if resource.is_relative else 1
    rises = [(later - earlier) / scale for earlier, later in pairwise(floors)]
    return min(rises) > resource.noise or rises[-1] > resource.step


def compute_floors(recording: Recording, process: str, resource: Resource) -> list[float]:
    """Return the floor of each evaluated cycle, in the resource's unit."""
    cycles = [
        recording.samples_between(cycle.begin_s, cycle.end_s)
        for cycle in recording.cycles[-EVALUATED_CYCLES:]
    ]
    return [
        lower_quartile(getattr(sample.usage[process], resource.field) for sample in samples) / resource.unit
        for samples in cycles
    ]


def count_wraps(retained_ranges: Iterable[tuple[float, float]]) -> int:
    """Count how often the retained data was completely replaced, given (oldest, newest) positions."""
    wraps = 0
    mark = None
    for oldest, newest in retained_ranges:
        if mark is None:
            mark = newest
        elif oldest > mark:
            wraps = wraps + 1
            mark = newest
    return wraps


def count_wraps_by_name(recording: Recording) -> dict[str, int]:
    """Count the wraparounds of each history, log and backup since the upgrade."""
    samples = recording.samples_between(recording.cycles[0].begin_s, recording.cycles[-1].end_s)
    names = sorted({name for sample in recording.samples for name in sample.kept})
    return {
        name: count_wraps(sample.kept[name] for sample in samples if name in sample.kept) for name in names
    }


def find_violations(recording: Recording) -> Iterator[str]:
    if recording.ending is None:
        yield "the run has not reached its end"
        return
    cycles = [recording.samples_between(cycle.begin_s, cycle.end_s) for cycle in recording.cycles]
    if len(cycles) < EVALUATED_CYCLES or min(map(len, cycles)) < MIN_SAMPLES:
        yield "the run has too few samples"
        return
    for name, wraps in count_wraps_by_name(recording).items():
        if wraps < MIN_WRAPS:
            yield f"the {name} has wrapped around {wraps} times, but {MIN_WRAPS} are needed"
    for process in recording.ending.lasting:
        usages = [sample.usage.get(process) for samples in cycles for sample in samples]
        if None in usages or len({usage.pid for usage in usages if usage}) > 1:
            yield f"{process} has not run from the upgrade to the end"
            continue
        for resource in RESOURCES:
            floors = compute_floors(recording, process, resource)
            if is_growing(floors, resource):
                yield f"{process} still grows in {resource.title}: {format_floors(floors, resource)}"


def format_floors(floors: Sequence[float], resource: Resource) -> str:
    return ", ".join(f"{value:.1f}" if resource.is_relative else f"{value:g}" for value in floors)
