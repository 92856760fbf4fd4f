"""Tests for the linearizability checker's speed, and its time and memory limits."""

import time
from dataclasses import replace
from random import Random

import pytest

from raftkv.verify import check, linearizability
from raftkv.verify.history import Action, Delete, Get, Operation, Put, ReadResult, RecordedOutcome, Result
from raftkv.verify.models import KeyValue, Register
from raftkv.verify.verdict import CheckResult
from tests.support.scale import sample_cases
from tests.support.verify.histories import History, make_intractable_history, without_revisions
from tests.support.verify.notation import LOST, put
from tests.support.verify.oracle import SequentialOracle

MAX_CHECK_S = 2.0


def concurrent_history(
    clients: int,
    size: int,
    keys: int,
    *,
    lost: float = 0.0,
    pause_s: float = 0.0,
    seed: int = 1,
    deletes: bool = True,
) -> History:
    """Generate a linearizable history of concurrent clients, each with one request at a time."""
    random = Random(seed)
    machine = SequentialOracle()
    next_calls = [(random.random(), client) for client in range(clients)]  # (call time, client)
    planned: list[tuple[float, float, float, int, Action]] = []  # (effect, call, end, client, action)
    for number in range(size):
        next_calls.sort()
        call, client = next_calls.pop(0)
        key = b"k%d" % random.randrange(keys)
        value = b"%d" % number
        actions: list[Action] = [Put(key, value), Put(key, value), Get(key), Get(key), Get(key)]
        action = random.choice([*actions, Delete(key)] if deletes else actions)
        effect = call + random.random()
        end = effect + random.random()
        planned.append((effect, call, end, client, action))
        next_calls.append((end + random.random() * pause_s, client))
    operations: History = []
    for _, call, end, client, action in sorted(planned, key=lambda plan: plan[0]):
        result: Result = machine.execute(action)
        if random.random() < lost:
            operations.append(Operation(f"c{client}", action, call, LOST, RecordedOutcome.UNKNOWN))
        else:
            operations.append(Operation(f"c{client}", action, call, end, RecordedOutcome.OK, result))
    return operations


@pytest.mark.slow
@pytest.mark.parametrize("seed", sample_cases([1, 2], 2))
@pytest.mark.parametrize("lost", [0.0, 0.05, 0.3])
def test_2000_operations_by_50_clients_are_checked_within_cpu_budget(lost: float, seed: int) -> None:
    operations = concurrent_history(50, 2000, 1, lost=lost, seed=seed)
    started = time.process_time()
    assert check(operations)
    assert time.process_time() - started < MAX_CHECK_S


@pytest.mark.slow
def test_low_concurrency_history_without_revisions_is_checked_within_cpu_budget() -> None:
    operations = [
        replace(o, result=without_revisions(o.result)) for o in concurrent_history(50, 2000, 1, pause_s=10)
    ]
    for model in (KeyValue(), Register()):
        started = time.process_time()
        assert linearizability.check(operations, model)
        assert time.process_time() - started < MAX_CHECK_S


@pytest.mark.slow
@pytest.mark.parametrize("seed", sample_cases([1, 2, 3], 3))
@pytest.mark.parametrize("lost", [0.0, 0.3])
def test_register_history_with_distinct_values_is_found_linearizable_without_state_cache(
    lost: float, seed: int
) -> None:
    operations = concurrent_history(50, 2000, 1, lost=lost, seed=seed, deletes=False)
    operations = [replace(o, result=without_revisions(o.result)) for o in operations]
    assert linearizability.check(operations, Register(), cache_bytes=1)


@pytest.mark.deep
def test_20000_operations_are_checked_within_cpu_budget() -> None:
    """Per-operation state must not grow with the history, as a bitset of all operations would."""
    operations = concurrent_history(20, 20_000, 2, lost=0.01)
    started = time.process_time()
    assert check(operations)
    assert time.process_time() - started < 5 * MAX_CHECK_S


@pytest.mark.slow
def test_verdict_is_undecided_when_time_limit_is_reached() -> None:
    started = time.process_time()
    verdict = linearizability.check(make_intractable_history(), Register(), timeout_s=0.2)
    assert verdict.result is CheckResult.UNDECIDED
    assert not verdict, "unknown is no pass"
    assert "time limit" in verdict.reason
    assert verdict.culprits
    assert time.process_time() - started < 5


def test_verdict_is_undecided_when_memory_limit_is_reached() -> None:
    verdict = linearizability.check(make_intractable_history(), Register(), cache_bytes=1 << 20)
    assert verdict.result is CheckResult.UNDECIDED
    assert "memory" in verdict.reason


@pytest.mark.slow
def test_search_over_twelve_concurrent_puts_finds_violation_before_timeout() -> None:
    """Twelve concurrent puts have 12! orders, but only 12 * 2^12 states."""
    operations = [*make_intractable_history()[:12], make_intractable_history()[-1]]
    assert linearizability.check(operations, Register(), timeout_s=20).result is CheckResult.NOT_LINEARIZABLE


def test_violation_on_one_key_is_found_despite_intractable_other_key() -> None:
    bad = Operation("c", Get(b"b"), 0, 1, RecordedOutcome.OK, ReadResult(None, None))
    operations = [*make_intractable_history(), bad, put("c", "b=1", 2, 3), replace(bad, call=4, end=5)]
    assert linearizability.check(operations, Register(), timeout_s=60).result is CheckResult.NOT_LINEARIZABLE
