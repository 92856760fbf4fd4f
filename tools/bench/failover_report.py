"""The table and the plot of scripts/bench failover, for docs/reference/benchmarks.md."""

import argparse
from statistics import mean, median

from tools.bench.common.comparison import update_readme
from tools.bench.common.document import (
    BENCHMARKS,
    describe_build,
    describe_environment,
    import_pyplot,
    omit_columns,
    write_section,
)
from tools.bench.failover_metrics import (
    AFTER_S,
    BEFORE_S,
    BIN_S,
    BINS,
    FailoverResults,
)
from tools.bench.faults import FAULTS

PLOT = BENCHMARKS.parents[1] / "images" / "failover.png"
_TABLE_HEADER = (
    "| event | store | next write, ms: median | worst | longest gap, ms: median | worst "
    "| acknowledged writes | failed writes |"
)
# The page leaves out the longest gap and the acknowledged writes, which add little to the other columns.
_DETAIL_COLUMNS = (4, 5, 6)


def format_table(results: FailoverResults) -> str:
    rows = [_TABLE_HEADER, "|---|---|" + "---:|" * (_TABLE_HEADER.count("|") - 3)]
    for (fault, store), rounds in results.items():
        cells = [
            FAULTS[fault],
            store,
            f"**{median(metrics.recovery_ms for metrics in rounds):,.0f}**",
            f"{max(metrics.recovery_ms for metrics in rounds):,.0f}",
            f"{median(metrics.gap_ms for metrics in rounds):,.0f}",
            f"{max(metrics.gap_ms for metrics in rounds):,.0f}",
            f"{sum(metrics.acked for metrics in rounds):,}",
            f"{sum(len(metrics.failures) for metrics in rounds):,}",
        ]
        rows.append(f"| {' | '.join(cells)} |")
    return "\n".join(rows) + "\n"


def write_document(results: FailoverResults, etcd_version: str, options: argparse.Namespace) -> None:
    details = describe_environment(
        f"{describe_build()}, etcd {etcd_version}; {options.rate:g} writes per second, "
        f"{options.rounds} rounds of each event"
    )
    table = omit_columns(format_table(results), _DETAIL_COLUMNS)
    if options.equal_timeouts:
        write_section("scripts/bench failover --equal-timeouts", [table, details])
    else:
        plot(results)
        image = f"![Acknowledged writes over time, for each event and each store](../images/{PLOT.name})\n"
        write_section("scripts/bench failover", [table, details, image])
    update_readme()


def plot(results: FailoverResults) -> None:
    """Plot acknowledged writes over time, averaged over the rounds, with a subplot for each fault."""
    faults = list(dict.fromkeys(fault for fault, _ in results))
    figure, axes = import_pyplot().subplots(
        len(faults), 1, figsize=(10, 2.4 * len(faults)), sharex=True, squeeze=False
    )
    times_s = [i * BIN_S - BEFORE_S for i in range(BINS)]
    for axis, fault in zip(axes[:, 0], faults, strict=True):
        for (injected, store), rounds in results.items():
            if injected == fault:
                heights = [
                    mean(counts) for counts in zip(*(metrics.per_bin for metrics in rounds), strict=True)
                ]
                axis.step(times_s, heights, where="post", label=store, linewidth=1)
        axis.set_title(FAULTS[fault], loc="left")
        axis.set_ylabel("per 10 ms")
        axis.set_xlim(-BEFORE_S, AFTER_S)
    axes[0, 0].legend()
    axes[-1, 0].set_xlabel("seconds from the event")
    figure.tight_layout()
    figure.savefig(PLOT, dpi=100)
