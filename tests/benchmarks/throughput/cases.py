"""The cases and goals of scripts/bench --against."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median

from tests.benchmarks.throughput.baselines import Baselines
from tests.benchmarks.tools.stores import BATCH, STAGES
from tests.benchmarks.tools.wrk import Run

SMALL, MEDIUM, LARGE = 64, 1 << 10, 64 << 10  # bytes of a value
CONNECTIONS = (1, 16, 64, 256)


@dataclass(frozen=True, slots=True)
class Case:
    """One kind of load.

    ``operation``: of requests.lua, or of ``HALF_LOAD``. ``grpc``: also measure etcd's gRPC API, with these
    (connections, streams per connection). ``stage``: see ``stores.STAGES``.
    """

    operation: str
    connections: int
    target: str = "leader"
    value_bytes: int = SMALL
    grpc: tuple[int, int] | None = None
    stage: str = "stores"
    api: str = "REST"  # that raftkv is used with: also "JSON" or "gRPC", which are etcd's

    @property
    def name(self) -> str:
        size = "" if self.value_bytes == SMALL else f", {self.value_bytes >> 10} KiB"
        size += "" if self.api == "REST" else f" over etcd's {self.api}"
        return f"{NAMES[self.operation]}{size}, {self.connections}, {self.target}{_STAGE_NAMES[self.stage]}"

    @property
    def contenders(self) -> tuple[str, ...]:
        """What is measured: stores of the stage, "minimal" (the HTTP handler), "grpc"."""
        _, other = STAGES[self.stage]
        return (
            "raftkv",
            *(() if self.operation in ("lease", "snapshot") or self.api == "gRPC" else (other,)),
            *(() if self.grpc is None else ("grpc",)),
            *(("minimal",) if self.operation == "stale" and self.connections == 64 else ()),
        )


NAMES = {
    "put": "PUT",
    "get": "GET linearizable",
    "lease": "GET lease",
    "stale": "GET stale",
    "mixed": "90 % GET, 10 % PUT",
    "batch": f"batch of {BATCH} puts",
    "half": "PUT at half load",
    "snapshot": "PUT at half load during a snapshot",
}
HALF_LOAD = frozenset({"half", "snapshot"})  # open loop, at half the rate of a closed loop
_STAGE_NAMES = {"stores": "", "nodes": "; five nodes", "keys": "; ten times the keys"}
_IN_FLIGHT = {1: (1, 1), 64: (8, 8), 128: (16, 8)}
_OVER_JSON = [Case(operation, 64, api="JSON") for operation in ("put", "get")]
_OVER_GRPC = [Case(operation, 64, grpc=_IN_FLIGHT[64], api="gRPC") for operation in ("put", "get")]


def all_cases() -> list[Case]:
    cases = [
        Case(operation, connections, target, grpc=_IN_FLIGHT.get(connections) if target == "leader" else None)
        for operation in ("put", "get")
        for connections in (*CONNECTIONS[:3], *((128,) if operation == "put" else ()), CONNECTIONS[3])
        for target in ("leader", "follower", "all")
        if (connections > 1 or target != "all") and (connections != 128 or target == "leader")
    ]
    cases += [Case("lease", connections) for connections in CONNECTIONS]
    cases += [Case("stale", connections) for connections in CONNECTIONS]
    cases += [Case("stale", 64, "follower"), Case("stale", 256, "all")]
    cases += [Case("mixed", 64), Case("mixed", 256, "all"), *_OVER_JSON, *_OVER_GRPC]
    cases += [
        Case(operation, 64, value_bytes=size) for operation in ("put", "get") for size in (MEDIUM, LARGE)
    ]
    cases += [Case("batch", 16), Case("half", 64), Case("put", 64, stage="nodes")]
    return [*cases, *(Case(operation, 64, stage="keys") for operation in ("put", "get", "snapshot"))]


@dataclass(frozen=True, slots=True)
class Results:
    """All runs, by case and contender."""

    runs: Mapping[tuple[Case, str], Sequence[Run]]
    baselines: Baselines

    def median(self, case: Case, contender: str) -> Run | None:
        """Medians of the runs; None if there are none."""
        runs = self.runs.get((case, contender))
        if not runs:
            return None
        return Run(
            median(run.per_second for run in runs),
            median(run.p50_ms for run in runs),
            median(run.p99_ms for run in runs),
            sum(run.failed for run in runs),
        )

    def ratio(self, case: Case, contender: str) -> float | None:
        """raftkv's throughput divided by the contender's: the median over the turns."""
        ours, theirs = self.runs.get((case, "raftkv")), self.runs.get((case, contender))
        if not ours or not theirs:
            return None
        return median(a.per_second / b.per_second for a, b in zip(ours, theirs, strict=True))


Measure = Callable[[Results, Case], float | None]
"""The value to compare with a goal; None if the case wasn't measured."""


@dataclass(frozen=True, slots=True)
class Goal:
    name: str
    at_least: float
    case: Case
    measure: Measure


def _ratio_to(contender: str) -> Measure:
    return lambda results, case: results.ratio(case, contender)


def _of_raftkv(measure: Callable[[Run], float]) -> Measure:
    def measured(results: Results, case: Case) -> float | None:
        run = results.median(case, "raftkv")
        return None if run is None else measure(run)

    return measured


def _etcd_p50_ratio(results: Results, case: Case) -> float | None:
    ours, theirs = results.median(case, "raftkv"), results.median(case, "etcd")
    return None if ours is None or theirs is None else theirs.p50_ms / ours.p50_ms


def _baseline_ratio(results: Results, case: Case) -> float | None:
    ours, baselines = results.median(case, "raftkv"), results.baselines
    baseline_ms = baselines.fdatasync_ms + baselines.websocket_ms + baselines.http_ms
    return None if ours is None else 2 * baseline_ms / ours.p50_ms


_tail_ratio = _of_raftkv(lambda run: 5 * run.p50_ms / run.p99_ms)
_ONE, _64 = Case("put", 1, grpc=_IN_FLIGHT[1]), _IN_FLIGHT[64]
_PUT_MANY, _GET_MANY, _SNAPSHOT = (Case(name, 64, stage="keys") for name in ("put", "get", "snapshot"))

GOALS = (
    *(Goal(f"{case.name} / etcd gateway", 1.5, case, _ratio_to("etcd")) for case in _OVER_JSON),
    *(Goal(f"{case.name} / etcd gRPC", 0.5, case, _ratio_to("grpc")) for case in _OVER_GRPC),
    Goal(
        "PUT, 64 connections to the leader / etcd gateway", 2.0, Case("put", 64, grpc=_64), _ratio_to("etcd")
    ),
    Goal("PUT, 256 connections to all nodes / etcd gateway", 2.0, Case("put", 256, "all"), _ratio_to("etcd")),
    Goal("PUT, 128 in flight / etcd gRPC", 0.8, Case("put", 128, grpc=_IN_FLIGHT[128]), _ratio_to("grpc")),
    Goal("PUT, 1 connection: p50 of etcd / p50", 0.7, _ONE, _etcd_p50_ratio),
    Goal("PUT, 1 connection: 2 × baselines / p50", 1.0, _ONE, _baseline_ratio),
    Goal(
        "GET linearizable, 64 connections / etcd gateway", 1.7, Case("get", 64, grpc=_64), _ratio_to("etcd")
    ),
    Goal("GET stale, 64 connections / minimal HTTP handler", 0.8, Case("stale", 64), _ratio_to("minimal")),
    Goal(
        "batches of 100 puts: keys/s", 150_000, Case("batch", 16), _of_raftkv(lambda r: r.per_second * BATCH)
    ),
    Goal(
        "PUT, 64 KiB values: MB/s",
        150,
        Case("put", 64, value_bytes=LARGE),
        _of_raftkv(lambda run: run.per_second * LARGE / 1e6),
    ),
    Goal("PUT at half load: 5 × p50 / p99", 1.0, Case("half", 64), _tail_ratio),
    Goal("PUT at half load during a snapshot: 5 × p50 / p99", 1.0, _SNAPSHOT, _tail_ratio),
    Goal("PUT, 64 connections: ten times the keys / a tenth", 0.9, _PUT_MANY, _ratio_to("tenth")),
    Goal(
        "GET linearizable, 64 connections: ten times the keys / a tenth", 0.9, _GET_MANY, _ratio_to("tenth")
    ),
    Goal("PUT, 64 connections: five nodes / three", 0.6, Case("put", 64, stage="nodes"), _ratio_to("three")),
)
