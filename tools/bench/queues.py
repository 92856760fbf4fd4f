"""Measure the queue: writes for each job, and jobs per second beside kazoo's ``LockingQueue`` on ZooKeeper.

Goals: with 1 to 32 workers, two writes for a job of a backlog, and at most three if the workers wait for it.
With 8 workers, twice kazoo's rate. Each worker is a process with a blocking client, and does nothing with its
jobs. Each store has three nodes that sync to disk, and all share this machine. The comparison needs Debian's
package ``zookeeper``.
"""

from __future__ import annotations

import itertools
import logging
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from multiprocessing import get_context
from multiprocessing.synchronize import Barrier
from pathlib import Path
from typing import NamedTuple

import urllib3
from kazoo.client import KazooClient
from prometheus_client.parser import text_string_to_metric_families

from raftkv import Client, Job
from raftkv.launcher import free_ports
from raftkv.testing import LocalCluster
from tools.bench.common.harness import finish, make_parser, run_main, say

# A job is put and acknowledged. A worker that waits can't take it with its last acknowledgement.
BACKLOG_WRITES, WAITING_WRITES = 2, 3
LEAST_RATIO, COMPARED_WORKERS = 2.0, 8
ZOOKEEPER = Path("/usr/share/java/zookeeper.jar")
JOB, LAST = b"j" * 64, b"last"
DEADLINE_S = 600
_numbers = itertools.count()


class Queue(NamedTuple):
    put: Callable[[bytes], object]
    work_until_last: Callable[[], None]


Opener = Callable[[str, str], AbstractContextManager[Queue]]  # of the nodes' addresses, and a name


@contextmanager
def raftkv_queue(endpoints: str, name: str) -> Iterator[Queue]:
    def stop_at_last(job: Job) -> None:
        if job.value == LAST:
            client.stop()

    with Client(endpoints) as client:
        queue = client.queue(name, ttl=DEADLINE_S)  # so that the log has no renewals
        yield Queue(queue.put, lambda: queue.work(stop_at_last))


@contextmanager
def kazoo_queue(hosts: str, name: str) -> Iterator[Queue]:
    def work_until_last() -> None:
        value = None
        while value != LAST:
            value = queue.get()
            assert queue.consume()

    logging.getLogger("kazoo").setLevel(logging.ERROR)  # its nodes may still be starting
    client = KazooClient(hosts, timeout=40)
    client.start(timeout=60)
    try:
        queue = client.LockingQueue(f"/{name}")
        yield Queue(queue.put, work_until_last)
    finally:
        client.stop()


@contextmanager
def running_zookeeper(directory: Path) -> Iterator[str]:
    """Three nodes with the settings of ZooKeeper's sample configuration. Yields their addresses."""
    ports = dict(zip((1, 2, 3), (free_ports(3) for _ in range(3)), strict=True))
    lines = ["tickTime=2000", "initLimit=10", "syncLimit=5", "admin.enableServer=false"]
    lines += [f"server.{number}=127.0.0.1:{a}:{b};{c}" for number, (a, b, c) in ports.items()]
    with ExitStack() as stack:
        for number in ports:
            (data := directory / f"zookeeper{number}").mkdir()
            (data / "myid").write_text(str(number))
            (data / "zoo.cfg").write_text("\n".join([*lines, f"dataDir={data}"]))
            main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
            command = ["java", "-cp", str(ZOOKEEPER), main, str(data / "zoo.cfg")]
            node = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            stack.enter_context(node)
            stack.callback(node.kill)
        yield ",".join(f"127.0.0.1:{each[2]}" for each in ports.values())


def work(opener: Opener, addresses: str, name: str, step: Barrier) -> None:
    with opener(addresses, name) as queue:
        step.wait(DEADLINE_S)  # all are connected
        queue.work_until_last()
        step.wait(DEADLINE_S)


def jobs_per_second(opener: Opener, addresses: str, workers: int, jobs: int, *, has_backlog: bool) -> float:
    """With a backlog, the jobs are put before the time begins. Otherwise, while the workers wait."""
    context, name = get_context("forkserver"), f"bench-{next(_numbers)}"
    step, values = context.Barrier(workers + 1), [JOB] * (jobs - workers) + [LAST] * workers
    processes = [context.Process(target=work, args=(opener, addresses, name, step)) for _ in range(workers)]
    try:
        for process in processes:
            process.start()
        with opener(addresses, name) as queue:
            for value in values if has_backlog else ():
                queue.put(value)
            step.wait(DEADLINE_S)
            started = time.perf_counter()
            for value in () if has_backlog else values:
                queue.put(value)
            step.wait(DEADLINE_S)
            return jobs / (time.perf_counter() - started)
    except BaseException:
        step.abort()
        raise
    finally:
        for process in processes:
            process.join(10)
            process.kill()


def count_writes(cluster: LocalCluster) -> tuple[float, float]:
    """The revision of the store, and the commands that the nodes have written to the log."""
    urls = cluster.endpoints.split(",")
    pages = [urllib3.request("GET", f"{url}/metrics").data.decode() for url in urls]
    families = [family for page in pages for family in text_string_to_metric_families(page)]
    samples = [each for family in families for each in family.samples]
    return (
        urllib3.request("GET", f"{urls[0]}/v1/kv?limit=1").json()["revision"],
        sum(each.value for each in samples if each.name == "raftkv_batch_commands_sum"),
    )


def when(has_backlog: bool) -> str:
    return "before" if has_backlog else "meanwhile"


def measure_writes(cluster: LocalCluster, jobs: int, numbers_of_workers: Sequence[int]) -> list[str]:
    """Returns the missed goals. The log also has the workers' leases, and commands that were postponed."""
    missed = []
    say(
        "| workers | jobs are put | jobs/s | writes per job | commands in the log per job |\n"
        + "|---" * 5
        + "|"
    )
    for workers, has_backlog in itertools.product(numbers_of_workers, (True, False)):
        before = count_writes(cluster)
        rate = jobs_per_second(raftkv_queue, cluster.endpoints, workers, jobs, has_backlog=has_backlog)
        writes, commands = (
            (now - then) / jobs for now, then in zip(count_writes(cluster), before, strict=True)
        )
        say(f"| {workers} | {when(has_backlog)} | {rate:,.0f} | {writes:.2f} | {commands:.2f} |")
        if round(writes, 1) > (BACKLOG_WRITES if has_backlog else WAITING_WRITES):
            missed.append(f"{writes:.2f} writes per job with {workers} workers")
    return missed


def compare(stores: Sequence[tuple[Opener, str]], jobs: int, repetitions: int) -> list[str]:
    """Returns the missed goals. The first round only warms the stores up."""
    missed = []
    say("| jobs are put | raftkv, jobs/s | kazoo, jobs/s | ratio |\n|---|---|---|---|")
    for has_backlog in (True, False):
        rounds = [
            [jobs_per_second(*store, COMPARED_WORKERS, jobs, has_backlog=has_backlog) for store in stores]
            for _ in range(1 + repetitions)
        ]
        ours, theirs = map(statistics.median, zip(*rounds[1:], strict=True))
        say(f"| {when(has_backlog)} | {ours:,.0f} | {theirs:,.0f} | {ours / theirs:.1f} |")
        if ours < LEAST_RATIO * theirs:
            missed.append(f"{ours / theirs:.1f} times kazoo's rate if jobs are put {when(has_backlog)}")
    return missed


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("bench queues", "Measure the queue, and compare it with kazoo's on ZooKeeper.")
    parser.add_argument("--jobs", type=int, default=1000, help="number of jobs in each run, at least 32")
    parser.add_argument("--workers", type=int, nargs="+", default=[1, 8, 32], help="of the first table")
    parser.add_argument("--repetitions", type=int, default=3, help="of the comparison; 0 leaves it out")
    options = parser.parse_args(arguments)
    if options.repetitions and not ZOOKEEPER.exists():
        parser.error(f"there is no {ZOOKEEPER}: run apt install zookeeper, or give --repetitions 0")
    get_context("forkserver").set_forkserver_preload(
        ["raftkv.client.sync.client", "kazoo.client", "tools.bench.common.harness"]
    )
    with (
        tempfile.TemporaryDirectory(dir=options.directory) as directory,
        LocalCluster(directory=Path(directory)) as cluster,
    ):
        missed = measure_writes(cluster, options.jobs, options.workers)
        if options.repetitions:
            with running_zookeeper(Path(directory)) as hosts:
                stores = [(raftkv_queue, cluster.endpoints), (kazoo_queue, hosts)]
                missed += compare(stores, options.jobs, options.repetitions)
    return finish("queues", missed)


if __name__ == "__main__":
    run_main(main)
