"""Runner that measures each group of workloads on new clusters, and prints its table. Linux only.

If a measurement fails, the remaining ones still run, and the benchmark fails at the end.

The stores run in interleaved rounds of about two seconds, or 1,000 jobs for a backlog. Each is populated only
once.
"""

import argparse
import asyncio
import math
import re
import sys
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

from tools.bench.common.comparison import update_readme
from tools.bench.common.document import describe_build, describe_environment, write_section
from tools.bench.common.etcd import find_etcd
from tools.bench.common.harness import RunError, echo, make_parser, report_verdict, run_main
from tools.bench.common.old_build import cached_build, run_step
from tools.bench.workloads import busy, catch_up, client, counters, etcd_api, everyday, rest, small
from tools.bench.workloads.store import ETCD, NEW, OLD, UNSECURED, running_store
from tools.bench.workloads.table import WorkloadRow, format_header

# For each group, the number of nodes and the function that creates its table rows.
GROUPS = {
    "client": (3, client.make_rows),
    "secured": (3, client.make_key_rows),
    "counters": (3, counters.make_rows),
    "everyday": (3, everyday.make_rows),
    "rest": (3, rest.make_rows),
    "etcd": (3, etcd_api.make_rows),
    "small": (3, small.make_rows),
    "catch-up": (3, catch_up.make_rows),
    "growth": (1, etcd_api.make_growth_rows),
    "busy": (1, busy.make_rows),
}


def choose_programs(group: str, rows: Sequence[WorkloadRow], programs: Mapping[str, Path]) -> dict[str, Path]:
    """Return the program for each column of the group's table."""
    chosen = dict(programs)
    if group == "secured":
        chosen[UNSECURED] = chosen[NEW]
    if not any(row.with_etcd for row in rows):
        del chosen[ETCD]
    return chosen


async def run_group(group: str, programs: Mapping[str, Path], options: argparse.Namespace) -> list[str]:
    """Measure one group of workloads, and return the failures. A table with failures isn't published."""
    size, make_rows = GROUPS[group]
    rows = [row for row in make_rows(options) if re.search(options.rows, row.name)]
    if not rows:
        return []
    programs = choose_programs(group, rows, programs)
    builds = [describe_build()]
    if ETCD in programs:
        builds.append(f"etcd {run_step(str(programs[ETCD]), '--version').split()[2].decode()}")
    lines = [format_header(programs)]
    node_options = busy.NODE_OPTIONS if group == "busy" else ()
    failed = []
    echo(f"\n{group}\n\n{lines[0]}")
    async with AsyncExitStack() as stack:
        stores = []
        for name, program in programs.items():
            is_secured = group == "secured" and name != UNSECURED
            running = running_store(name, program, size, options, node_options, is_secured=is_secured)
            stores.append(await stack.enter_async_context(running))
        for row in rows:
            results = await row.measure_stores(stores, options.repetitions)
            failed += [
                f"{row.name}: failed with {name}" for name, value in results.items() if math.isnan(value)
            ]
            lines.append(row.format_line(programs, results))
            echo(lines[-1])
    details = describe_environment(f"{', '.join(builds)}; rounds: {options.repetitions}")
    echo(f"\n{details}")
    if options.write and not failed:
        legend = [counters.LEGEND] if group == "counters" else []
        write_section(f"scripts/bench workloads {group}", [*lines, "", *legend, details])
        update_readme()
    return failed


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("bench workloads", "Compare this checkout with etcd.")
    parser.add_argument("--only", nargs="+", choices=list(GROUPS), help="run only these groups")
    parser.add_argument("--rows", default="", metavar="REGEX", help="run only matching rows")
    parser.add_argument("--old", metavar="REV", help="also measure a build of this git revision")
    parser.add_argument("--repetitions", type=int, default=3, help="runs of each store")
    parser.add_argument("--seconds", type=int, default=2, help="approximate duration of a run")
    parser.add_argument("--keys", type=int, default=150_000, help="size of the stores in the group etcd")
    parser.add_argument("--records", type=int, default=50_000, help="keys in the group everyday")
    parser.add_argument("--megabytes", type=int, default=2_000, help="size of the stores in the group growth")
    parser.add_argument("--write", action="store_true", help="update the benchmarks page and the README")
    options = parser.parse_args(arguments)
    if min(options.repetitions, options.seconds, options.keys, options.records, options.megabytes) < 1:
        parser.error("numbers must be at least 1")
    if options.write and (options.rows or options.old):
        parser.error("--write publishes whole tables of raftkv and etcd: leave out --rows and --old")
    programs = {NEW: Path(sys.executable).with_name("raftkv"), ETCD: find_etcd()}
    if options.old:
        programs[OLD] = cached_build(options.old)
    failed = []
    for group in options.only or GROUPS:
        try:
            failed += asyncio.run(run_group(group, programs, options))
        except (RunError, AssertionError) as error:
            failed.append(f"{group}: {error}")
    return report_verdict("bench workloads", failed)


if __name__ == "__main__":
    run_main(main)
