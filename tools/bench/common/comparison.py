"""The README's comparison with etcd, which is computed from the tables of the benchmarks page.

After editing this file, update the README with ``python -m tools.bench.common.comparison``.
"""

import re
import textwrap
from collections import Counter
from collections.abc import Iterable
from typing import Literal, NamedTuple

from tools.bench.common.document import BENCHMARKS, write_section
from tools.bench.common.harness import RunError

README = BENCHMARKS.parents[2] / "README.md"
SECTION = "scripts/bench comparison"
TIE_PERCENT = 5
# What each table with both stores measures, to follow "etcd leads in".
SUBJECTS = {
    "failover": "failover",
    "failover --equal-timeouts": "failover with equal timeouts",
    "workloads client": "calls from Python",
    "workloads secured": "calls with TLS and a token",
    "workloads counters": "transactions",
    "workloads everyday": "CPU time",
    "workloads rest": "plain HTTP",
    "workloads etcd": "gRPC",
    "workloads small": "restarts",
    "workloads catch-up": "catching up after downtime",
    "workloads growth": "loading gigabytes",
    "workloads busy": "bulk updates",
}
# The rows in which many tasks do the same, and etcd has several ways to do it.
CONTENDED_ROWS = "bookings/s, 50 tasks, against etcd's "


class Headline(NamedTuple):
    """A row of the README, and the table and row of the benchmarks page that it repeats."""

    title: str
    table: str
    row: str
    unit: str = ""


HEADLINES = (
    Headline("Writes resume after the leader is killed", "failover", "kill -9", " ms"),
    Headline(
        "After it hangs (default timeouts: 0.3 to 0.6 s, and 1 to 2 s in etcd)", "failover", "SIGSTOP", " ms"
    ),
    Headline("After it hangs, with equal timeouts", "failover --equal-timeouts", "SIGSTOP", " ms"),
    Headline("Writes per second over plain HTTP", "workloads rest", "bare PUTs/s"),
    Headline(
        "Writes per second from 50 Python tasks", "workloads client", "puts/s, 50 tasks (`AsyncClient`)"
    ),
    Headline("Restarting a node with 100 keys", "workloads small", "follower restart with 100 keys, s", " s"),
)


class Comparison(NamedTuple):
    """A row's name, and the figures of both stores as the page shows them."""

    name: str
    raftkv: str
    etcd: str

    @property
    def winner(self) -> Literal["raftkv", "etcd"] | None:
        ours, theirs = _parse_figure(self.raftkv), _parse_figure(self.etcd)
        if max(ours, theirs) * 100 <= min(ours, theirs) * (100 + TIE_PERCENT):
            return None
        return "raftkv" if (ours > theirs) == is_rate(self.name) else "etcd"


def is_rate(name: str) -> bool:
    """Return whether more is better in this row. All other rows are costs, such as time or memory."""
    return "/s" in name and not name.endswith(", ms")


def read_comparisons(page: str) -> dict[str, list[Comparison]]:
    """Return the rows that have figures of both stores, for each table that has any."""
    tables = {}
    for name, text in re.findall(r"(?s)<!-- scripts/bench ([^\n]+): begin -->(.*?)<!--", page):
        if "| workload | raftkv | etcd |" in text:
            rows = re.findall(r"(?m)^\| ([^|]+) \| ([\d,.]+) \| ([\d,.]+) \|", text)
        else:  # A failover has a row for each store.
            rows = re.findall(
                r"(?m)^\| (.+) \| raftkv \| \*\*([\d,]+).*\n\| \1 \| etcd \| \*\*([\d,]+)", text
            )
        if rows:
            tables[name] = [Comparison(*row) for row in rows]
    return tables


def format_comparison(page: str) -> str:
    """Return the README's table and summary. The rows of a table that is still empty are left out."""
    tables = read_comparisons(page)
    lines = ["| Benchmark | raftkv | etcd |", "|---|---:|---:|"]
    lines += [
        _format_row(headline, tables[headline.table]) for headline in HEADLINES if headline.table in tables
    ]
    return "\n".join([*lines, "", textwrap.fill(_summarize(tables), 100, break_on_hyphens=False), ""])


def update_readme() -> None:
    write_section(SECTION, [format_comparison(BENCHMARKS.read_text(encoding="utf-8"))], README)


def _format_row(headline: Headline, rows: Iterable[Comparison]) -> str:
    row = next((row for row in rows if row.name == headline.row), None)
    if row is None:
        raise RunError(f"The README wasn't updated: the table {headline.table!r} lacks {headline.row!r}")
    cells = {"raftkv": row.raftkv + headline.unit, "etcd": row.etcd + headline.unit}
    if winner := row.winner:
        cells[winner] = f"**{cells[winner]}**"
    return f"| {headline.title} | {' | '.join(cells.values())} |"


def count_wins(rows: Iterable[Comparison]) -> Counter[str | None]:
    """Count the winners. If etcd has several ways to do a task, only the one with the highest rate counts."""
    ascending = sorted(rows, key=lambda row: _parse_figure(row.etcd))
    return Counter({row.name.partition(", against etcd's ")[0]: row.winner for row in ascending}.values())


def _parse_figure(figure: str) -> float:
    return float(figure.replace(",", ""))


def _summarize(tables: dict[str, list[Comparison]]) -> str:
    """Count the wins and losses, and name the tables in which etcd wins more rows than raftkv."""
    wins = {SUBJECTS[name]: count_wins(rows) for name, rows in tables.items()}
    total = sum(wins.values(), Counter())
    leads = [subject for subject, counts in wins.items() if counts["etcd"] > counts["raftkv"]] or ["no table"]
    if len(leads) > 1:
        leads[-1] = f"and {leads[-1]}"
    return (
        f"Of the {total.total()} [benchmarks](docs/reference/benchmarks.md) that measure both stores, raftkv "
        f"wins {total['raftkv']}, loses {total['etcd']} and ties {total[None]} (within {TIE_PERCENT} %). "
        f"etcd leads in {', '.join(leads)}. "
        "Where etcd offers several methods for a job, only the fastest is counted."
        + _summarize_contention(tables.get("workloads counters", []))
    )


def _summarize_contention(rows: Iterable[Comparison]) -> str:
    """Return a sentence on the rows that the count leaves out, or nothing if raftkv wins none of them."""
    ways = [row for row in rows if row.name.startswith(CONTENDED_ROWS)]
    ratios = [_parse_figure(row.raftkv) / _parse_figure(row.etcd) for row in ways if row.winner == "raftkv"]
    if not ratios:
        return ""
    return (
        f" For example, it has {len(ways)} methods for 50 Python tasks to update one counter in "
        f"transactions. raftkv is {min(ratios):.0f} to {max(ratios):.0f} times as fast as {len(ratios)} of "
        "them."
    )


if __name__ == "__main__":
    update_readme()
