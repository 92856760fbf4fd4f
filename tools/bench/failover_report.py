"""Tables and plot of scripts/bench failover, for docs/reference/benchmarks.md."""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from statistics import mean, median

from tools.bench.common.document import BENCHMARKS, environment, goal_table, pyplot, write_section
from tools.bench.failover_metrics import (
    AFTER_S,
    BEFORE_S,
    BIN_S,
    BINS,
    GOALS,
    Rounds,
    failed,
    max_recovery_ms,
    median_gap_ms,
    median_recovery_ms,
)
from tools.bench.faults import FAULTS

PLOT = BENCHMARKS.parents[1] / "images" / "failover.png"
_HEAD = (
    "| event | store | rounds | next acknowledged write, ms: median | worst "
    "| longest gap, ms: median | worst | before the event, ms: a write | gap "
    "| acknowledged | failed | slowest acknowledged, ms |"
)


def table(results: Rounds) -> str:
    rows = [_HEAD, "|---|---|" + "---:|" * (_HEAD.count("|") - 3)]
    for (fault, store), rounds in results.items():
        cells = [
            FAULTS[fault],
            store,
            str(len(rounds)),
            f"**{median_recovery_ms(rounds):,.0f}**",
            f"{max_recovery_ms(rounds):,.0f}",
            f"{median_gap_ms(rounds):,.0f}",
            f"{max(each.gap_ms for each in rounds):,.0f}",
            f"{median(each.before_ms for each in rounds):,.0f}",
            f"{median(each.before_gap_ms for each in rounds):,.0f}",
            f"{sum(each.acked for each in rounds):,}",
            f"{failed(rounds):,}",
            f"{max(each.slowest_ms for each in rounds):,.0f}",
        ]
        rows.append(f"| {' | '.join(cells)} |")
    return "\n".join(rows) + "\n"


def goals_table(results: Rounds) -> str:
    return goal_table(
        "at most",
        [
            (goal.name, f"{goal.at_most:g}", f"{goal.measure(rounds):.1f}", goal.met(rounds))
            for goal in GOALS
            if (rounds := results.get((goal.fault, "raftkv")))
        ],
    )


def write_document(results: Rounds, versions: Mapping[str, str], options: argparse.Namespace) -> None:
    stores = ", ".join(f"{store} {version}" for store, version in versions.items())
    intro = environment(
        f"{stores}; {options.rate:g} writes per second, {options.rounds} rounds of each event"
    )
    write_section(
        "scripts/bench failover",
        [intro, goals_table(results), table(results), f"![](../images/{PLOT.name})\n"],
    )


def plot(results: Rounds) -> None:
    """Acknowledged writes over time, averaged over the rounds, with a diagram for each fault."""
    faults = list(dict.fromkeys(fault for fault, _ in results))
    figure, axes = pyplot().subplots(
        len(faults), 1, figsize=(10, 2.4 * len(faults)), sharex=True, squeeze=False
    )
    times_s = [i * BIN_S - BEFORE_S for i in range(BINS)]
    for axis, fault in zip(axes[:, 0], faults, strict=True):
        for (injected, store), rounds in results.items():
            if injected == fault:
                heights = [mean(counts) for counts in zip(*(each.per_bin for each in rounds), strict=True)]
                axis.step(times_s, heights, where="post", label=store, linewidth=1)
        axis.set_title(FAULTS[fault], loc="left")
        axis.set_ylabel("per 10 ms")
        axis.set_xlim(-BEFORE_S, AFTER_S)
    axes[0, 0].legend()
    axes[-1, 0].set_xlabel("seconds from the event")
    figure.tight_layout()
    figure.savefig(PLOT, dpi=100)
