"""A process that runs all workloads that go beyond single keys.

These are access, bank, leases, locks, partitions, shared clients, watches and consistency levels. The last
two compare revisions, so they need a single-group store.

``python -m tools.nemesis.workloads --nodes HOST:PORT,... --requests FILE --history FILE ...``. Standard input
works as in ``single_key``. When the input ends, ``watchers.SENTINEL_KEY`` is written, and the watchers
continue until they receive it. ``check_responses`` and ``check`` check the requests afterwards, and
``missing_coverage`` verifies that everything in ``REQUIRED_COVERAGE`` has happened.
"""

import argparse
import asyncio
import random
import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from raftkv.verify import write_history
from raftkv.verify.history import Operation
from tools.nemesis import access, bank, leases, locks, partitions, read_levels, shared_clients, watchers
from tools.nemesis.change_log import ChangeLog
from tools.nemesis.client import WorkloadClient, read_member_updates, run_client_process
from tools.nemesis.final_state import ItemsByKey
from tools.nemesis.http_client import kv_path
from tools.nemesis.request_log import LoggedRequest, RevisionTimes, to_json

WATCHERS_DEADLINE_S = 10.0
LEVEL_CLIENTS = 4
MAX_REPORTED = 5

# Workloads that are checked against their responses and the final data.
RESPONSE_CHECKERS = {
    "access": access,
    "bank": bank,
    "leases": leases,
    "locks": locks,
    "partitions": partitions,
}
# Workloads that are checked against the change log, which only a single-group store has.
CHANGE_LOG_CHECKERS = {
    "bank": bank,
    "leases": leases,
    "locks": locks,
    "partitions": partitions,
    "levels": read_levels,
    "watches": watchers,
}
WORKLOADS = RESPONSE_CHECKERS | CHANGE_LOG_CHECKERS
REQUIRED_COVERAGE = (
    "transactions succeeded",
    "transactions not succeeded",
    "transactions retried",
    "totals read",
    "leases granted",
    "leases renewed",
    "keys with a TTL",
    "locks acquired",
    "locks acquired with a lease",
    "fenced writes accepted",
    "fenced writes rejected",
    "partitions gained",
    "workers killed",
    "workers paused",
    "refused: no credentials",
    "refused: no permission",
    "tokens revoked",
    "calls of tasks over a socket",
    "calls of threads over a socket",
)
SINGLE_GROUP_COVERAGE = (
    "events received",
    "watches resumed on another node",
    "lease reads",
    "bounded reads",
    "stale reads",
    "session reads",
)
# Keys in the shards that the workloads use constantly.
BUSY_KEYS = (bank.KEYS, partitions.FENCED_KEYS, *locks.LOCKS, *shared_clients.PREFIXES.values())


class SentinelKeyWriter(WorkloadClient):
    """Writes ``watchers.SENTINEL_KEY`` at the end."""

    async def run(self, stopping: asyncio.Event) -> None:
        await stopping.wait()
        while not (await self.send("last", "PUT", kv_path(watchers.SENTINEL_KEY), {})).ok:
            await self.pause_between_requests(failed=True, pause_s=0.0)
        self.close()


async def run(options: argparse.Namespace) -> None:
    nodes = options.nodes.split(",")
    stopping = asyncio.Event()
    with (
        options.requests.open("w", encoding="utf-8") as requests,
        options.history.open("w", encoding="utf-8") as history,
    ):

        def record(request: LoggedRequest) -> None:
            requests.write(to_json(request))

        def record_operation(operation: Operation) -> None:
            history.writelines(write_history([operation]))

        def make_rng(name: str) -> random.Random:
            return random.Random(f"{options.seed} {name}")

        def make_client(
            client_type: Callable[..., WorkloadClient], name: str, *arguments: str
        ) -> WorkloadClient:
            return client_type(name, nodes, make_rng(name), record, *arguments)

        is_sharded = options.groups > 1
        bank_client_type = bank.ShardedBankClient if is_sharded else bank.BankClient
        counts = {bank_client_type: 4, leases.LeaseClient: 3, locks.LockClient: 4}
        clients = [
            make_client(cls, f"{cls.__name__}.{n}") for cls, count in counts.items() for n in range(count)
        ]
        if options.admin_token:
            clients += [
                make_client(access.UnauthorizedClient, "a client without credentials", ""),
                make_client(access.UnauthorizedClient, "a client without permission", options.guest_token),
                make_client(access.RevokedTokenClient, "a client with a revoked token", options.admin_token),
            ]
        last_key_written = asyncio.Event()
        async with asyncio.TaskGroup() as watcher_tasks:
            for range_name in () if is_sharded else watchers.RANGES:
                name = f"watcher.{range_name}"
                watcher_tasks.create_task(
                    run_watcher(watchers.Watcher(name, nodes, make_rng(name), record), last_key_written)
                )
            async with asyncio.TaskGroup() as client_tasks:
                for worker in clients:
                    client_tasks.create_task(worker.run(stopping))
                client_tasks.create_task(
                    partitions.run_workers(nodes, make_rng("partitions"), record, stopping)
                )
                client_tasks.create_task(
                    shared_clients.run(nodes, make_rng("shared"), record, record_operation, stopping)
                )
                session = read_levels.SharedSession()
                for number in range(0 if is_sharded else LEVEL_CLIENTS):
                    name = f"LevelClient.{number}"
                    reader = read_levels.LevelClient(
                        name,
                        nodes,
                        make_rng(name),
                        record,
                        record_operation=record_operation,
                        session=session,
                    )
                    client_tasks.create_task(reader.run(stopping))
                await read_member_updates(nodes, stopping)
            await make_client(SentinelKeyWriter, "last").run(stopping)
            last_key_written.set()


async def run_watcher(watcher: watchers.Watcher, last_key_written: asyncio.Event) -> None:
    """Run a watcher until ``WATCHERS_DEADLINE_S`` after the last write. The checker reports any gaps."""
    watcher_task = asyncio.create_task(watcher.run())
    last_key_task = asyncio.create_task(last_key_written.wait())
    await asyncio.wait((watcher_task, last_key_task), return_when=asyncio.FIRST_COMPLETED)
    with suppress(TimeoutError):
        await asyncio.wait_for(watcher_task, WATCHERS_DEADLINE_S)
    last_key_task.cancel()


def check_responses(requests: Sequence[LoggedRequest], data: ItemsByKey) -> list[str]:
    """Return violations, prefixed with the workload's name. ``data`` is the store's final content."""
    return _prefix_with_workload(
        {name: workload.check_responses(requests, data) for name, workload in RESPONSE_CHECKERS.items()}
    )


def check(requests: Sequence[LoggedRequest], log: ChangeLog, times: RevisionTimes) -> list[str]:
    """Return the additional violations that the change log reveals."""
    return _prefix_with_workload(
        {name: workload.check(requests, log, times) for name, workload in CHANGE_LOG_CHECKERS.items()}
    )


def _prefix_with_workload(violations: Mapping[str, Sequence[str]]) -> list[str]:
    return [
        f"{name}: {violation}"
        for name, messages in violations.items()
        for violation in messages[:MAX_REPORTED]
    ]


def count(requests: Sequence[LoggedRequest]) -> Counter[str]:
    """Return the coverage counters of all workloads."""
    counts: Counter[str] = Counter()
    for workload in (*WORKLOADS.values(), shared_clients):
        counts.update(workload.count(requests))
    return counts


def missing_coverage(counts: Counter[str], *, is_sharded: bool) -> list[str]:
    """Return a violation for everything that is required, but never happened in a run."""
    required = REQUIRED_COVERAGE + (() if is_sharded else SINGLE_GROUP_COVERAGE)
    return [f"not covered: {event}" for event in required if not counts[event]]


def main() -> int:
    parser = argparse.ArgumentParser(description="Run the workloads that go beyond single keys.")
    parser.add_argument("--nodes", required=True, help="HOST:PORT,... of the initial nodes")
    parser.add_argument(
        "--requests", required=True, type=Path, help="output file, with a JSON object per line"
    )
    parser.add_argument("--history", required=True, type=Path, help="output file for single-key operations")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--groups", type=int, default=1, help="number of groups in the store")
    parser.add_argument("--admin-token", default="", help="admin token, if the store is secured")
    parser.add_argument("--guest-token", default="", help="guest user's token, if the store is secured")
    options = parser.parse_args()
    return run_client_process(lambda: run(options))


if __name__ == "__main__":
    sys.exit(main())
