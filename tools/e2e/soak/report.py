"""The plot and Markdown summary of a soak run."""

import textwrap
from collections import Counter
from itertools import accumulate
from math import nan
from pathlib import Path

from tools.bench.common.document import import_pyplot
from tools.e2e.soak.samples import Recording
from tools.e2e.soak.verdict import (
    EVALUATED_CYCLES,
    RESOURCES,
    compute_floors,
    count_wraps_by_name,
    format_floors,
)


def format_summary(recording: Recording) -> list[str]:
    """Return the results of a completed run as Markdown paragraphs."""
    ending = recording.ending
    assert ending is not None
    figures = ", ".join(f"{count:,} {name}" for name, count in ending.figures.items())
    counts = Counter(event.name for event in recording.events)
    events = ", ".join(f"{name} ({count})" for name, count in counts.items())
    wraps = ", ".join(f"{name} ({count})" for name, count in count_wraps_by_name(recording).items())
    items = [
        f"**Duration:** {recording.cycles[-1].end_s / 60:.0f} minutes.",
        f"**Work:** {figures}.",
        f"**Events:** {events}.",
        f"**Rollovers since the upgrade:** {wraps}.",
    ]
    rows = [["process", *(resource.title for resource in RESOURCES)], ["---"] * (1 + len(RESOURCES))]
    for process in ending.lasting:
        rows.append(
            [
                process,
                *(
                    format_floors(compute_floors(recording, process, resource), resource)
                    for resource in RESOURCES
                ),
            ]
        )
    return [
        ending.environment,
        "".join(textwrap.fill(f"- {item}", 100, subsequent_indent="  ") + "\n" for item in items),
        f"Lower quartiles of the last {EVALUATED_CYCLES} cycles:\n",
        "".join(f"| {' | '.join(row)} |\n" for row in rows),
    ]


def plot_resources(recording: Recording, path: Path) -> None:
    """Plot each resource. Processes that were restarted after the upgrade get thin lines."""
    plot = import_pyplot()
    figure, axes = plot.subplots(len(RESOURCES), sharex=True, figsize=(10, 9), layout="constrained")
    minutes = [sample.time_s / 60 for sample in recording.samples]
    processes = sorted({name for sample in recording.samples for name in sample.usage})
    long_lived = recording.ending.lasting if recording.ending else processes
    for axis, resource in zip(axes, RESOURCES, strict=True):
        for process in processes:
            usages = [sample.usage.get(process) for sample in recording.samples]
            values = [getattr(usage, resource.field) / resource.unit if usage else nan for usage in usages]
            if process in long_lived:
                axis.plot(minutes, values, label=process, linewidth=1.4, zorder=3)
            else:
                axis.plot(minutes, values, color="0.65", linewidth=0.5)
        for event in recording.events:
            axis.axvline(event.time_s / 60, color="0.88", linewidth=0.6, zorder=0)
        for cycle in recording.cycles[-EVALUATED_CYCLES:]:
            axis.axvspan(cycle.begin_s / 60, cycle.end_s / 60, color="tab:green", alpha=0.06, linewidth=0)
        axis.set_ylabel(resource.title)
        axis.set_ylim(bottom=0)
        axis.yaxis.get_major_locator().set_params(integer=True)
    top = axes[0].secondary_xaxis("top")
    names = [event.name for event in recording.events]
    top.set_xticks(
        _spread_labels([event.time_s / 60 for event in recording.events]), names, rotation=90, fontsize=7
    )
    top.tick_params(length=0)
    axes[-1].set_xlabel("minutes")
    axes[-1].set_xlim(left=0)
    axes[0].plot([], [], color="0.65", linewidth=0.5, label="restarted in each cycle")
    figure.legend(*axes[0].get_legend_handles_labels(), loc="outside lower center", ncols=6, frameon=False)
    figure.savefig(path, dpi=100)
    plot.close(figure)


def _spread_labels(positions: list[float]) -> list[float]:
    """Shift each label left if it would overlap the next one."""
    gap = max(positions, default=0) / 70
    return list(accumulate(reversed(positions), lambda later, position: min(position, later - gap)))[::-1]
