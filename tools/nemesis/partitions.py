"""The partition workload: workers share a set of partitions while they are killed and paused, like the nodes.

Each worker is a process with the Python client, and repeatedly prints the partitions that it owns, with their
fencing tokens. In the order of these observations, the tokens of a partition must never decrease. If it had
two owners, the tokens would alternate. Late writes with a former owner's token must be rejected.
"""

import asyncio
import json
import os
import random
import signal
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from subprocess import PIPE

from raftkv import AsyncClient, Put, RaftkvError
from raftkv.client.recipes.partitions import AsyncPartitions
from raftkv.verify.history import RecordedOutcome
from tools.harness.access import CA_VARIABLE, TOKEN_VARIABLE, build_node_url
from tools.nemesis.change_log import ChangeLog
from tools.nemesis.final_state import ItemsByKey
from tools.nemesis.http_client import UnexpectedResponse
from tools.nemesis.pause import pause
from tools.nemesis.request_log import PREFIX, LoggedRequest, RequestRecorder, RevisionTimes, select_requests

NAME = "work"
PARTITIONS = 8
WORKERS = 3
TTL_S = 1.5
POLL_S = 0.05
FENCED_KEYS = f"{PREFIX}partition/{{{NAME}}}/"  # in the shard of the partitions
LIFETIME_S = (3.0, 12.0)  # range of a worker's lifetime


async def run_workers(
    nodes: list[str], rng: random.Random, record: RequestRecorder, stopping: asyncio.Event
) -> None:
    async with asyncio.TaskGroup() as group:
        for number in range(WORKERS):
            name = f"Worker.{number}"
            worker_rng = random.Random(f"{rng.random()} {name}")
            group.create_task(_run_worker(name, nodes, worker_rng, record, stopping))


async def _run_worker(
    name: str, nodes: list[str], rng: random.Random, record: RequestRecorder, stopping: asyncio.Event
) -> None:
    """Start and kill a worker process in a loop. Sometimes pause it, or shut it down gracefully."""

    def record_event(kind: str) -> None:
        now = time.monotonic()
        record(LoggedRequest(name, kind, now, now, RecordedOutcome.OK))

    async def wait_half_lifetime() -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(stopping.wait(), rng.uniform(*LIFETIME_S) / 2)

    while not stopping.is_set():
        command = (sys.executable, "-m", "tools.nemesis.partitions", name, *nodes)
        process = await asyncio.create_subprocess_exec(*command, stdout=PIPE)
        reader_task = asyncio.create_task(_record_worker_output(process, name, record))
        try:
            await wait_half_lifetime()
            if rng.random() < 0.5 and not stopping.is_set():
                process.send_signal(signal.SIGSTOP)
                await pause(TTL_S * rng.uniform(0.5, 2.5))
                process.send_signal(signal.SIGCONT)
                record_event("pause worker")
            await wait_half_lifetime()
            if rng.random() < 0.3:
                process.terminate()
                await process.wait()
        except ProcessLookupError:  # the worker has crashed
            pass
        finally:
            if process.returncode is None:
                process.kill()
                record_event("kill worker")
        await reader_task
        if await process.wait() not in (0, -signal.SIGKILL, -signal.SIGTERM):
            raise UnexpectedResponse(f"{name} exited with {process.returncode}")


async def _record_worker_output(
    process: asyncio.subprocess.Process, name: str, record: RequestRecorder
) -> None:
    assert process.stdout is not None
    async for line in process.stdout:
        if line.endswith(b"\n"):
            started, ended, owned = json.loads(line)
            record(
                LoggedRequest(
                    name, "own partitions", started, ended, RecordedOutcome.OK, response={"owned": owned}
                )
            )


# -- a worker ------------------------------------------------------------------------------------------------


async def worker_main(name: str, nodes: Sequence[str]) -> None:
    """Run a worker until SIGTERM."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    ca = os.environ.get(CA_VARIABLE)
    token = os.environ.get(TOKEN_VARIABLE)
    async with AsyncClient([*map(build_node_url, nodes)], timeout=1, ca=ca, token=token) as client:
        while True:
            with suppress(RaftkvError):  # joining failed
                async with (
                    client.partitions(NAME, PARTITIONS, ttl=TTL_S, value=name) as partitions,
                    asyncio.TaskGroup() as group,
                ):
                    group.create_task(_print_owned_partitions(partitions))
                    group.create_task(_write_tokens(client, partitions))
                    async for change in partitions.changes():
                        await pause(0.1 if change.lost else 0)
            await pause(0.1)


async def _print_owned_partitions(partitions: AsyncPartitions) -> None:
    while True:
        started = time.monotonic()
        owned = partitions.owned
        print(json.dumps((started, time.monotonic(), owned)), flush=True)
        await pause(POLL_S)


async def _write_tokens(client: AsyncClient, partitions: AsyncPartitions) -> None:
    """Write the tokens of owned partitions."""
    while True:
        for partition, token in partitions.owned.items():
            with suppress(RaftkvError):
                put = Put(f"{FENCED_KEYS}{partition}", f"{token:012}")
                await client.txn().when(partitions.held(partition)).then(put).commit()
        await pause(POLL_S)


# -- checker -------------------------------------------------------------------------------------------------


def check_responses(requests: Sequence[LoggedRequest], data: ItemsByKey) -> list[str]:
    """Return the violations that are detectable without the change log."""
    spans = spans_by_partition(requests)
    return [
        violation
        for partition, ownerships in spans.items()
        for violation in _check_single_owner(partition, ownerships)
    ]


def check(requests: Sequence[LoggedRequest], log: ChangeLog, times: RevisionTimes) -> list[str]:
    """Return the violations in the change log."""
    violations = []
    for partition in range(PARTITIONS):
        tokens = [change.value or "" for change in log.by_key.get(f"{FENCED_KEYS}{partition}", [])]
        if tokens != sorted(tokens):
            violations.append(f"partition {partition}: a former owner has written: {tokens}")
    return violations


OwnershipSpan = tuple[int, str, float, float]
"""A token, its owner, and when the owner was first and last seen to own the partition."""


def spans_by_partition(requests: Sequence[LoggedRequest]) -> dict[str, list[OwnershipSpan]]:
    """Return each partition's ownership spans, ordered by token."""
    seen: defaultdict[str, dict[tuple[int, str], tuple[float, float]]] = defaultdict(dict)
    for request in select_requests(requests, "own partitions"):
        for partition, token in request.response["owned"].items():
            first, last = seen[partition].get((token, request.client), (request.end, request.call))
            seen[partition][token, request.client] = min(first, request.end), max(last, request.call)
    return {
        partition: sorted((*owner, *span) for owner, span in owners.items())
        for partition, owners in seen.items()
    }


def _check_single_owner(partition: str, spans: Sequence[OwnershipSpan]) -> Iterator[str]:
    last: OwnershipSpan | None = None
    for span in spans:
        if last is not None and (span[0] == last[0] or span[2] < last[3]):
            yield f"partition {partition} has two owners: {last}, and {span}"
        if last is None or span[3] > last[3]:
            last = span


def count(requests: Sequence[LoggedRequest]) -> Counter[str]:
    return Counter(
        {
            "partitions gained": sum(map(len, spans_by_partition(requests).values())),
            "workers killed": len(select_requests(requests, "kill worker")),
            "workers paused": len(select_requests(requests, "pause worker")),
        }
    )


if __name__ == "__main__":
    with suppress(asyncio.CancelledError, BrokenPipeError):
        asyncio.run(worker_main(sys.argv[1], sys.argv[2:]))
