"""Tests for the soak test's verdicts, using synthetic samples and metrics."""

import random
from collections.abc import Callable
from pathlib import Path

import pytest

from tools.e2e.soak.idempotency import KeyUsage, check_no_new_keys
from tools.e2e.soak.samples import Cycle, Recording, ResourceUsage, RunSummary, Sample, append_record
from tools.e2e.soak.verdict import count_wraps, find_violations

CYCLE_S = 600
CYCLES = 5
MIB = 1 << 20

# Maps the number of elapsed cycles to a resource's extra usage.
Shape = Callable[[float], float]


def make_recording(field: str, shape: Shape, kept_s: float = 300) -> Recording:
    """Return a run of one process. All its resources have bursts, and rare dips."""
    rng = random.Random(1)
    cycles = [Cycle(number * CYCLE_S, (number + 1) * CYCLE_S) for number in range(CYCLES)]
    recording = Recording(cycles=cycles, ending=RunSummary("", ["n1"], {}))
    for time_s in range(0, CYCLES * CYCLE_S, 5):
        (noise,) = rng.choices((-3, 0, 1, 20), weights=(1, 12, 4, 3))
        values = {"memory_bytes": (60 + noise) * MIB, "files": 9 + noise, "sockets": 9 + noise, "threads": 4}
        values[field] += int(shape(time_s / CYCLE_S))
        recording.samples.append(
            Sample(time_s, {"n1": ResourceUsage(7, **values)}, {"log": (time_s - kept_s, time_s)})
        )
    return recording


LEAKS: dict[str, tuple[str, Shape]] = {
    "steady memory": ("memory_bytes", lambda cycles: cycles * MIB),
    "memory under a sawtooth": ("memory_bytes", lambda cycles: (cycles + 5 * (3 * cycles % 1)) * MIB),
    "memory from late on": ("memory_bytes", lambda cycles: max(0, cycles - 3.8) * 30 * MIB),
    "a file for each cycle": ("files", int),
    "a socket for each event": ("sockets", lambda cycles: 4 * cycles),
    "a thread for each cycle": ("threads", int),
}

PLATEAUS: dict[str, tuple[str, Shape]] = {
    "flat": ("memory_bytes", lambda _: 0),
    "a cache that fills": ("memory_bytes", lambda cycles: 30 * MIB * (1 - 0.2**cycles)),
    "a sawtooth": ("memory_bytes", lambda cycles: 10 * MIB * (3 * cycles % 1)),
    "one step of memory": ("memory_bytes", lambda cycles: 3 * MIB * (cycles >= 4)),
    "a pool that adds a thread": ("threads", lambda cycles: cycles >= 4),
}


@pytest.mark.parametrize("name", LEAKS)
def test_growing_resource_usage_is_reported_as_leak(name: str) -> None:
    field, shape = LEAKS[name]
    (violation,) = find_violations(make_recording(field, shape))
    assert violation.startswith("n1 still grows")
    assert field.removesuffix("_bytes") in violation


@pytest.mark.parametrize("name", PLATEAUS)
def test_resource_usage_that_plateaus_is_not_reported_as_leak(name: str) -> None:
    assert not list(find_violations(make_recording(*PLATEAUS[name])))


def test_process_restart_during_soak_run_is_violation() -> None:
    """A restart could hide a leak."""
    recording = make_recording(*PLATEAUS["flat"])
    recording.samples[-1].usage["n1"].pid += 1
    assert list(find_violations(recording)) == ["n1 has not run from the upgrade to the end"]


def test_soak_run_with_too_few_log_wraparounds_is_violation() -> None:
    recording = make_recording(*PLATEAUS["flat"], kept_s=2 * CYCLE_S)
    assert list(find_violations(recording)) == ["the log has wrapped around 2 times, but 3 are needed"]


def test_wraparound_counts_only_when_whole_retained_range_is_replaced() -> None:
    assert count_wraps([(0, 5), (0, 50), (5, 60)]) == 0
    assert count_wraps([(0, 5), (6, 10), (9, 14), (11, 20)]) == 2


def parse_key_usage(keys: int, size_bytes: int) -> KeyUsage:
    return KeyUsage.from_metrics(
        f"# metrics\nraftkv_idempotency_keys {keys}.0\nraftkv_idempotency_key_bytes {size_bytes}.0\n"
    )


@pytest.mark.parametrize(
    ("keys", "size_bytes"), [(11, 3_300), (10, 3_001), (1, 300)], ids=["added", "swapped", "evicted"]
)
def test_any_change_of_idempotency_keys_since_upgrade_fails(keys: int, size_bytes: int) -> None:
    at_upgrade = dict.fromkeys(("n1", "n2"), parse_key_usage(10, 3_000))
    check_no_new_keys(at_upgrade, at_upgrade)
    with pytest.raises(AssertionError, match="n2 has stored idempotency keys"):
        check_no_new_keys(at_upgrade, {**at_upgrade, "n2": parse_key_usage(keys, size_bytes)})


def test_missing_idempotency_metric_is_not_taken_for_empty_table() -> None:
    with pytest.raises(AssertionError, match="doesn't report raftkv_idempotency_keys"):
        KeyUsage.from_metrics("raftkv_revision 7.0\n")


def test_interrupted_soak_recording_is_readable_and_reported_as_unfinished(tmp_path: Path) -> None:
    recording = make_recording(*PLATEAUS["flat"])
    path = tmp_path / "samples.jsonl"
    for sample in recording.samples:
        append_record(path, sample)
    assert Recording.read(path) == Recording(recording.samples)
    assert list(find_violations(Recording.read(path))) == ["the run has not reached its end"]
