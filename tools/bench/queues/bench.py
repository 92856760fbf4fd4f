"""Queue benchmark: writes per job, and throughput and latency compared with rq and Celery on Redis.

Goals, with 1 to 32 workers: two writes per job with a backlog, and at most three if the workers are idle. The
comparison has no goal.

One producer enqueues one job of 64 bytes at a time, which does nothing and leaves no result. "puts/s" is
measured while all workers are busy, and the backlog while they drain that queue. The latency runs from the
enqueue call to the job's start, with all workers idle. Every job must run exactly once. rq's ``SimpleWorker``
doesn't fork for each job. With ``task_acks_late``, Celery acknowledges a job after running it, as raftkv
does.
Celery has that option only on a synced Redis, and uses its default pool, ``prefork``.
"""

import argparse
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from importlib.metadata import version
from pathlib import Path
from statistics import median

import urllib3
from prometheus_client.parser import text_string_to_metric_families

from raftkv.testing import LocalCluster
from tools.bench.common.document import (
    describe_build,
    describe_environment,
    format_measurement,
    write_section,
)
from tools.bench.common.harness import echo, make_parser, make_temp_directory, report_verdict, run_main
from tools.bench.common.percentile import percentile
from tools.bench.queues.libraries import (
    SYNC_EACH_WRITE,
    CeleryAdapter,
    QueueAdapter,
    RaftkvAdapter,
    RqAdapter,
    redis_version,
    running_redis,
)
from tools.bench.queues.tally import PROCESS_CONTEXT
from tools.bench.queues.team import QueueWorkload, running_workload

# A job needs one write to enqueue it and one to acknowledge it. An idle worker needs a third, because it
# can't claim the job as part of its previous acknowledgement.
BACKLOG_WRITES = 2
WAITING_WRITES = 3
COMPARED_WORKERS = 8
COLUMNS = ("puts/s", "backlog, jobs/s", "stream, jobs/s", "latency, ms: median", "p95")
# These are imported once for all workers, so that they start sooner.
PRELOADED = [
    "celery.apps.worker",
    "celery.bin.celery",
    "raftkv.client.sync.client",
    "raftkv.testing.cluster",
    "tools.bench.queues.team",
]


def count_writes(cluster: LocalCluster) -> tuple[float, float]:
    """Return the store's revision, and the number of commands that the nodes have written to the log."""
    urls = cluster.endpoints.split(",")
    pages = [urllib3.request("GET", f"{url}/metrics").data.decode() for url in urls]
    families = [family for page in pages for family in text_string_to_metric_families(page)]
    samples = [sample for family in families for sample in family.samples]
    return (
        urllib3.request("GET", f"{urls[0]}/v1/kv?limit=1").json()["revision"],
        sum(sample.value for sample in samples if sample.name == "raftkv_batch_commands_sum"),
    )


def measure_writes(cluster: LocalCluster, jobs: int, workers: int) -> list[str]:
    """Measure writes per job, and return the missed goals.

    The count of log commands also includes the workers' leases, and commands that were postponed.
    """
    missed = []
    with running_workload(RaftkvAdapter(cluster.endpoints, f"writes-{workers}"), workers, jobs) as workload:
        # Even with a backlog, each worker needs a write to claim its first job.
        cases = {
            "backlog": (workload.measure_backlog, BACKLOG_WRITES + workers / jobs),
            "stream": (workload.measure_stream, WAITING_WRITES),
        }
        for case, (run, max_writes) in cases.items():
            before = count_writes(cluster)
            run(jobs)
            after = count_writes(cluster)
            writes, commands = ((now - then) / jobs for now, then in zip(after, before, strict=True))
            echo(f"{case}, workers: {workers}; per job: {writes:.2f} writes, {commands:.2f} in the log")
            if round(writes - max_writes, 1) > 0:
                missed.append(f"{case}: {writes:.2f} writes per job with {workers} workers")
    return missed


@contextmanager
def running_workloads(
    cluster: LocalCluster, directory: Path, jobs: int
) -> Iterator[dict[str, QueueWorkload]]:
    """Start the workers of every compared setup. Yield the workloads, keyed by their first two cells."""
    with ExitStack() as stack:
        plain = stack.enter_context(running_redis(directory))
        synced = stack.enter_context(running_redis(directory, *SYNC_EACH_WRITE))
        libraries: dict[str, QueueAdapter] = {
            "raftkv | three nodes": RaftkvAdapter(cluster.endpoints, "compared"),
            "rq | Redis, synced": RqAdapter(synced),
            "Celery | Redis, synced": CeleryAdapter(synced, acks_late=True),
            "rq | Redis, default": RqAdapter(plain),
            "Celery | Redis, default": CeleryAdapter(plain, acks_late=False),
        }
        yield {
            name: stack.enter_context(running_workload(library, COMPARED_WORKERS, jobs))
            for name, library in libraries.items()
        }


def measure_columns(workload: QueueWorkload, options: argparse.Namespace) -> list[float]:
    """Measure one value for each of ``COLUMNS``."""
    puts_per_s, backlog_per_s = workload.measure_backlog(options.jobs)
    stream_per_s = workload.measure_stream(options.jobs)
    latencies_ms = workload.measure_latencies_ms(options.single_jobs)
    return [puts_per_s, backlog_per_s, stream_per_s, median(latencies_ms), percentile(latencies_ms, 95)]


def format_row(name: str, values: Sequence[float]) -> str:
    return f"| {name} | {' | '.join(map(format_measurement, values))} |"


def format_table(results: Mapping[str, Sequence[Sequence[float]]]) -> str:
    """Format the medians as a table. ``results`` maps each row to the values of each repetition."""
    lines = [f"| queue | server | {' | '.join(COLUMNS)} |", "|---|---|" + "---:|" * len(COLUMNS)]
    for name, repetitions in results.items():
        lines.append(format_row(name, [median(column) for column in zip(*repetitions, strict=True)]))
    return "\n".join(lines) + "\n"


def compare(cluster: LocalCluster, directory: Path, options: argparse.Namespace) -> None:
    versions = f"{describe_build()}, rq {version('rq')}, Celery {version('celery')}, Redis {redis_version()}"
    with running_workloads(cluster, directory, max(options.jobs, options.single_jobs)) as workloads:
        results: dict[str, list[list[float]]] = {name: [] for name in workloads}
        for repetition in range(options.repetitions):
            for name in list(workloads)[:: -1 if repetition % 2 else 1]:
                results[name].append(measure_columns(workloads[name], options))
                echo(f"turn {repetition + 1} {format_row(name, results[name][-1])}")
    details = describe_environment(
        f"{versions}; {COMPARED_WORKERS} workers; rounds: {options.repetitions}, each with "
        f"{options.jobs:,} jobs for a rate and {options.single_jobs:,} for the latency"
    )
    echo(f"\n{format_table(results)}\n{details}")
    if options.write:
        write_section("scripts/bench queues", [format_table(results), details])


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("bench queues", "Measure the queue, and compare it with rq and Celery on Redis.")
    parser.add_argument("--jobs", type=int, default=600, help="jobs per throughput or write measurement")
    parser.add_argument("--single-jobs", type=int, default=60, help="jobs per latency measurement")
    parser.add_argument(
        "--workers", type=int, nargs="*", default=[1, 8, 32], help="worker counts for measuring writes"
    )
    parser.add_argument("--repetitions", type=int, default=3, help="runs of the comparison; 0 skips it")
    parser.add_argument("--write", action="store_true", help="update docs/reference/benchmarks.md")
    options = parser.parse_args(arguments)
    if min(options.jobs, options.single_jobs, *options.workers) < 1:
        parser.error("the numbers of jobs and workers must be at least 1")
    if options.write and not options.repetitions:
        parser.error("--write publishes the comparison: leave out --repetitions 0")
    PROCESS_CONTEXT.set_forkserver_preload(PRELOADED)
    directory = make_temp_directory(options.directory)
    missed = []
    try:
        with LocalCluster(directory=directory) as cluster:
            if options.repetitions:
                compare(cluster, directory, options)
            for workers in options.workers:
                missed += measure_writes(cluster, options.jobs, workers)
    finally:
        shutil.rmtree(directory)
    return report_verdict("queues", missed)


if __name__ == "__main__":
    run_main(main)
