"""Tables and plot of scripts/bench --against, for docs/reference/benchmarks.md."""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence

from tests.benchmarks.throughput.cases import CONNECTIONS, GOALS, SMALL, Case, Results
from tests.benchmarks.tools.document import BENCHMARKS, environment, goal_table, pyplot, write_section
from tests.benchmarks.tools.stores import STAGES

PLOT = BENCHMARKS.parents[1] / "images" / "benchmarks.png"
_COLUMNS = {
    "etcd": "etcd gateway",
    "grpc": "etcd gRPC",
    "three": "three nodes",
    "tenth": "a tenth of the keys",
}
_BARS = {"raftkv": "raftkv", "etcd": "etcd, HTTP", "grpc": "etcd, gRPC"}


def tables(results: Results, cases: Sequence[Case]) -> str:
    """One table for the stores, one for raftkv with other sizes. Tables without cases are left out."""
    stages = (["stores"], ["nodes", "keys"])
    parts = [[case for case in cases if case.stage in stage] for stage in stages]
    return "\n".join(table(results, part) for part in parts if part)


def table(results: Results, cases: Sequence[Case]) -> str:
    others = [name for name in _COLUMNS if any(name in case.contenders for case in cases)]
    head = ["case", "raftkv/s", "p50, p99 ms"]
    for other in others:
        head += [f"{_COLUMNS[other]}/s", "p50, p99 ms", "ratio"]
    rows = [f"| {' | '.join(head)} |", "|---|" + "---:|" * (len(head) - 1)]
    for case in cases:
        cells = [case.name, *_cells(results, case, "raftkv")]
        for other in others:
            ratio = results.ratio(case, other)
            cells += [*_cells(results, case, other), "" if ratio is None else f"**{ratio:.2f}**"]
        rows.append(f"| {' | '.join(cells)} |")
    return "\n".join(rows) + "\n"


def _cells(results: Results, case: Case, contender: str) -> tuple[str, str]:
    run = results.median(case, contender)
    return ("", "") if run is None else (f"{run.per_second:,.0f}", f"{run.p50_ms:.2f}, {run.p99_ms:.2f}")


def goals_table(results: Results) -> str:
    measured = [(goal, goal.measure(results, goal.case)) for goal in GOALS]
    return goal_table(
        "at least",
        [
            (goal.name, f"{goal.at_least:,g}", f"{value:,.2f}", value >= goal.at_least)
            for goal, value in measured
            if value is not None
        ],
    )


def baselines_text(results: Results) -> str:
    baselines = results.baselines
    handler = [
        run.per_second
        for case, contender in results.runs
        if contender == "minimal" and (run := results.median(case, contender))
    ]
    return (
        f"Baselines: fdatasync {baselines.fdatasync_ms:.3f} ms; WebSocket round trip"
        f" {baselines.websocket_ms:.3f} ms;\nminimal aiohttp handler {baselines.http_ms:.3f} ms on"
        " one connection" + "".join(f", {per_second:,.0f} requests/s on 64" for per_second in handler) + ".\n"
    )


def write_document(
    results: Results, cases: Sequence[Case], versions: Mapping[str, str], options: argparse.Namespace
) -> None:
    grown = " and ".join(f"{options.keys * spec.key_factor:,}" for spec in STAGES["keys"].values())
    intro = environment(
        f"{', '.join(' '.join(each) for each in versions.items())}; {options.repetitions} runs of "
        f'{options.seconds} s each, {options.keys:,} keys ("ten times the keys": {grown})'
    )
    parts = [
        intro,
        baselines_text(results),
        goals_table(results),
        tables(results, cases),
        f"![](../images/{PLOT.name})\n",
    ]
    write_section("scripts/bench", parts)


def plot(results: Results, cases: Sequence[Case]) -> None:
    """Requests per second by number of connections to the leader, for PUT and linearizable GET."""
    figure, axes = pyplot().subplots(1, 2, figsize=(10, 4), sharey=True)
    for axis, operation in zip(axes, ("put", "get"), strict=True):
        wanted = (operation, "leader", SMALL, "stores", "REST")
        shown = [
            case
            for case in cases
            if (case.operation, case.target, case.value_bytes, case.stage, case.api) == wanted
            and case.connections in CONNECTIONS
        ]
        for i, (contender, label) in enumerate(_BARS.items()):
            runs = [results.median(case, contender) for case in shown]
            places = [j + 0.27 * (i - 1) for j, run in enumerate(runs) if run is not None]
            axis.bar(places, [run.per_second for run in runs if run is not None], 0.25, label=label)
        axis.set_xticks(range(len(shown)), [str(case.connections) for case in shown])
        axis.set_xlabel("connections to the leader")
        axis.set_title("PUT" if operation == "put" else "linearizable GET")
    axes[0].set_ylabel("requests per second")
    axes[0].legend()
    figure.tight_layout()
    figure.savefig(PLOT, dpi=100)
