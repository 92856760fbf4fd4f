"""Benchmark of Django task throughput with both backends.

Each has one producer and three queues. A task only appends a line to a file. Both backends store results and
keep their connections open, and both servers have their default settings. Workers warm up first.
"""

import argparse
import shutil
from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from raftkv.testing import LocalCluster
from tools.bench.common.document import (
    describe_build,
    describe_environment,
    format_measurement,
    write_section,
)
from tools.bench.common.harness import (
    RunError,
    echo,
    make_parser,
    make_temp_directory,
    report_verdict,
    run_main,
)
from tools.e2e.django_project import DjangoProject
from tools.e2e.postgres import Postgres
from tools.e2e.programs import ProgramRunner
from tools.harness.waiting import DEADLINE_S, block_until

WORKERS = 4
CASES = ("backlog", "stream")
ROWS = {"default": "raftkv | three nodes", "database": "django-tasks-db | one PostgreSQL"}
COMMANDS = {
    "default": ("raftkv_worker",),
    "database": ("db_worker", "--backend=database", "--queue-name=*", "--no-startup-delay"),
}
SETTINGS = """
INSTALLED_APPS += ["django_tasks_db"]
DATABASES["default"]["CONN_MAX_AGE"] = None
QUEUES = TASKS["default"]["QUEUES"] = ["default", "mail", "reports"]
TASKS["database"] = {"BACKEND": "django_tasks_db.DatabaseBackend", "QUEUES": QUEUES}
"""


def parse_run_times(runs: str, tasks: int) -> list[float]:
    """Parse ``NUMBER SECONDS`` lines into sorted times. Raises RunError unless each task ran once."""
    lines = [line.split() for line in runs.splitlines()]
    counts = Counter(int(number) for number, _ in lines)
    for number in range(tasks):
        if counts[number] != 1:
            raise RunError(f"Task {number} has run {counts[number]} times instead of once")
    return sorted(float(time_s) for _, time_s in lines)


def measure(project: DjangoProject, runs: Path, backend: str, case: str, tasks: int) -> float:
    """Measure tasks per second, after warming up new workers with half as many tasks."""

    def enqueue(numbers: range) -> float:
        return float(project.evaluate(f"enqueue({backend!r}, {numbers})"))

    def wait_for(count: int) -> None:
        block_until(lambda: runs.read_text().count("\n") >= count, f"{count} tasks of {COMMANDS[backend][0]}")

    warm_up = tasks // 2
    total = warm_up + tasks
    runs.write_text("")
    enqueue(range(total if case == "backlog" else warm_up))
    workers = [project.start(f"{backend}-{number}", *COMMANDS[backend]) for number in range(WORKERS)]
    wait_for(warm_up)
    started_s = enqueue(range(warm_up, total)) if case == "stream" else None
    wait_for(total)
    for worker in workers:
        worker.process.terminate()
    for worker in workers:
        assert worker.process.wait(DEADLINE_S) == 0, worker.output()
    times_s = parse_run_times(runs.read_text(), total)
    return tasks / (times_s[-1] - (started_s or times_s[warm_up - 1]))


def compare(programs: ProgramRunner, cluster: LocalCluster, options: argparse.Namespace) -> list[str]:
    """Measure both backends, and return the lines of the report."""
    database = Postgres(programs)
    runs = programs.directory / "runs"
    module = Path(__file__).with_name("tasks.py")
    project = DjangoProject(programs, cluster.leader().url, database.port, module)
    project.install("django-tasks-db==0.13.0", "psycopg[binary]")
    project.configure(f"{SETTINGS}RUNS = {str(runs)!r}\n")
    project.manage("migrate")
    rates = defaultdict(list)
    for repetition in range(options.repetitions):
        for case in CASES:
            for backend in list(ROWS)[:: -1 if repetition % 2 else 1]:
                rates[backend, case].append(rate := measure(project, runs, backend, case, options.tasks))
                echo(f"turn {repetition + 1}, {case}, {ROWS[backend]}: {format_measurement(rate)} tasks/s")
    lines = ["| backend | server | backlog, tasks/s | stream, tasks/s |", "|---|---|---:|---:|"]
    for backend, name in ROWS.items():
        lines.append(
            f"| {name} | {' | '.join(format_measurement(median(rates[backend, case])) for case in CASES)} |"
        )
    details = describe_environment(
        f"{describe_build()}, {project.evaluate('versions()')}, "
        f"PostgreSQL {database.query('SHOW server_version').split()[0]}; {WORKERS} workers; "
        f"rounds: {options.repetitions}, each with {options.tasks:,} tasks"
    )
    return [*lines, "", details]


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("bench django", "Compare Django's tasks with django-tasks-db on PostgreSQL.")
    parser.add_argument("--tasks", type=int, default=1000, help="tasks per measurement")
    parser.add_argument("--repetitions", type=int, default=3, help="runs of each backend")
    parser.add_argument("--write", action="store_true", help="update docs/reference/benchmarks.md")
    options = parser.parse_args(arguments)
    if options.tasks < 100 or options.repetitions < 1:
        parser.error("a run needs at least 100 tasks and one repetition")
    directory = make_temp_directory(options.directory)
    try:
        with LocalCluster(directory=directory) as cluster, ProgramRunner(directory) as programs:
            report = compare(programs, cluster, options)
    except (AssertionError, RunError) as error:
        return report_verdict("django", [str(error)], [directory])
    shutil.rmtree(directory)
    echo("\n".join(["", *report]))
    if options.write:
        write_section("scripts/bench django", report)
    return report_verdict("django", [])


if __name__ == "__main__":
    run_main(main)
