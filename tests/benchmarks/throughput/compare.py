"""scripts/bench --against: run raftkv and another store side by side, and compare them case by case.

The stores take turns (A B B A ...), so that changes in the machine's speed affect all. Results are medians. A
store that isn't measured keeps running, idle.
"""

from __future__ import annotations

import argparse
import asyncio
import dataclasses
import random
import re
import shutil
import statistics
import tempfile
from collections.abc import Mapping
from itertools import groupby
from pathlib import Path

from tests.benchmarks.throughput.baselines import (
    Baselines,
    fdatasync_ms,
    running_minimal_server,
    websocket_ms,
)
from tests.benchmarks.throughput.cases import GOALS, HALF_LOAD, Case, Results, all_cases
from tests.benchmarks.throughput.compare_report import (
    baselines_text,
    goals_table,
    plot,
    table,
    tables,
    write_document,
)
from tests.benchmarks.tools.document import interpreter, require_matplotlib
from tests.benchmarks.tools.harness import RunError, say
from tests.benchmarks.tools.open_loop import run_open_loop
from tests.benchmarks.tools.stores import (
    STAGES,
    Store,
    fill,
    grpc_put,
    grpc_range,
    has_same_leader,
    put_request,
    running_stores,
    take_snapshot,
)
from tests.benchmarks.tools.wrk import Run, output_of, require_tools, run_wrk

MAX_DATA_BYTES = 64 << 20  # values in a store


async def run_h2load(address: str, case: Case, keys: int, seconds: int, directory: Path) -> Run:
    """Use etcd's gRPC API. All requests have the same key: h2load sends one body."""
    assert case.grpc is not None
    connections, streams = case.grpc
    body, log = directory / "grpc.body", directory / "grpc.log"
    key = b"key%05d" % (keys // 2)
    body.write_bytes(grpc_put(key, b"x" * case.value_bytes) if case.operation == "put" else grpc_range(key))
    log.unlink(missing_ok=True)
    method = "Put" if case.operation == "put" else "Range"
    command = ["h2load", f"-c{connections}", f"-m{streams}", "-t1", f"-D{seconds}", f"--log-file={log}"]
    command += [f"--data={body}", "-H", "content-type: application/grpc", "-H", "te: trailers"]
    output = await output_of([*command, f"http://{address}/etcdserverpb.KV/{method}"])
    counts = re.search(r"requests: .* (\d+) succeeded, (\d+) failed, (\d+) errored, (\d+) timeout", output)
    if counts is None:
        raise RunError(f"h2load printed no result:\n{output}")
    times_ms = sorted(int(line.split("\t")[2]) / 1e3 for line in log.read_text().splitlines())
    succeeded, failed = int(counts[1]), int(counts[2]) + int(counts[4])
    p99_ms = times_ms[len(times_ms) * 99 // 100]
    return Run(succeeded / seconds, statistics.median(times_ms), p99_ms, failed)


class Match:
    """The running contenders of a stage."""

    def __init__(
        self, stores: Mapping[str, Store], minimal_port: int, directory: Path, options: argparse.Namespace
    ):
        self._stores = stores
        self._minimal_port = minimal_port
        self._directory = directory
        self._options = options
        self._value_bytes = 0  # of the values that the stores hold

    async def measure(self, case: Case, contender: str) -> Run:
        seconds = self._options.seconds
        if contender == "grpc" or case.api == "gRPC":
            store = self._stores["etcd" if contender == "grpc" else contender]
            address, keys = store.addresses[0], self._keys(1, case.value_bytes)
            return await run_h2load(address, case, keys, seconds, self._directory)
        if contender == "minimal":
            return await run_minimal(self._minimal_port, case.connections, seconds)
        store = self._stores[contender]
        keys = self._keys(store.key_factor, case.value_bytes)
        operation = "put" if case.operation in HALF_LOAD else case.operation
        request = (store.kind if case.api == "REST" else "etcd", operation, str(keys), str(case.value_bytes))
        full = await run_wrk(store.urls(case.target), request, case.connections, seconds)
        return await self._half_load(case, store, keys, full) if case.operation in HALF_LOAD else full

    async def _half_load(self, case: Case, store: Store, keys: int, full: Run) -> Run:
        """An open loop at half the rate of ``full``."""
        rng, value = random.Random(1), b"x" * case.value_bytes
        make_request = lambda: put_request(store, rng.randrange(keys), value)  # noqa: E731
        during = (
            take_snapshot(store) if case.operation == "snapshot" else asyncio.sleep(self._options.seconds)
        )
        run = await run_open_loop(store.addresses[0], make_request, full.per_second / 2, during)
        return dataclasses.replace(run, failed=run.failed + full.failed)

    def _keys(self, factor: int, value_bytes: int) -> int:
        """The number of keys: fewer if values are large, to save time."""
        keys: int = self._options.keys
        return factor * min(keys, max(1, MAX_DATA_BYTES // value_bytes))

    async def fill(self, value_bytes: int) -> None:
        if value_bytes != self._value_bytes:
            for store in self._stores.values():
                await fill(store, self._keys(store.key_factor, value_bytes), value_bytes)
            self._value_bytes = value_bytes

    async def check_leaders(self) -> None:
        """Warn if a leader has changed, as it may on an overloaded machine."""
        for name, store in self._stores.items():
            if not await has_same_leader(store):
                say(f'WARNING: {name} has changed its leader. Results for "leader" are those of a follower')


async def run_minimal(port: int, connections: int, seconds: int) -> Run:
    """Measure the minimal HTTP handler."""
    return await run_wrk([f"http://127.0.0.1:{port}"], ("raftkv", "stale", "1", "1"), connections, seconds)


async def measure_baselines(port: int, directory: Path, seconds: int) -> Baselines:
    http = await run_minimal(port, 1, min(2, seconds))
    return Baselines(fdatasync_ms(directory), await websocket_ms(port), http.p50_ms)


def select_cases(options: argparse.Namespace) -> list[Case]:
    """Raises RunError if no case matches, or if a tool is missing."""
    require_tools(wrk="wrk", h2load="nghttp2-client")
    if options.write:
        require_matplotlib()
    with_goal = {goal.case for goal in GOALS}
    candidates = [case for case in all_cases() if case in with_goal or not options.only_goals]
    cases = [case for case in candidates if re.search(options.cases, case.name)]
    if not cases:
        names = "\n".join(case.name for case in candidates)
        raise RunError(f"No case matches {options.cases!r}. Cases:\n{names}")
    return sorted(cases, key=lambda case: (list(STAGES).index(case.stage), case.value_bytes))


async def run(options: argparse.Namespace) -> int:
    cases = select_cases(options)
    say(interpreter())
    root = Path(tempfile.mkdtemp(prefix="raftkv-bench-", dir=options.directory or "/var/tmp"))
    runs: dict[tuple[Case, str], list[Run]] = {}
    versions: dict[str, str] = {}
    try:
        async with running_minimal_server() as port:
            baselines = [await measure_baselines(port, root, options.seconds)]
            for stage, staged in groupby(cases, lambda case: case.stage):
                async with running_stores(stage, options.directory) as stores:
                    versions |= {store.kind: store.version for store in stores.values()}
                    match = Match(stores, port, root, options)
                    for case in staged:
                        await match.fill(case.value_bytes)
                        await _take_turns(match, case, runs, options.repetitions)
                        await match.check_leaders()
                        say("  ".join(table(Results(runs, baselines[0]), [case]).splitlines()[2:]))
            baselines.append(await measure_baselines(port, root, options.seconds))
    finally:
        shutil.rmtree(root, ignore_errors=True)
    results = Results(runs, Baselines.median(baselines))
    if options.write:
        plot(results, cases)
        write_document(results, cases, versions, options)
    say(f"\n{tables(results, cases)}\n{goals_table(results)}\n{baselines_text(results)}")
    return exit_code(sum(run.failed for turns in runs.values() for run in turns))


def exit_code(failed: int) -> int:
    if failed:
        say(f"FAIL bench: {failed} requests failed, so the results are invalid")
    return 1 if failed else 0


async def _take_turns(
    match: Match, case: Case, runs: dict[tuple[Case, str], list[Run]], repetitions: int
) -> None:
    for turn in range(repetitions):
        for contender in case.contenders if turn % 2 == 0 else reversed(case.contenders):
            runs.setdefault((case, contender), []).append(await match.measure(case, contender))
