"""Tests for the linearizability check of increments, with bounds and integer comparisons."""

from dataclasses import replace
from math import inf
from random import Random

import pytest

from raftkv.verify import CheckResult, History, Model, Register, check, read_history, report, write_history
from raftkv.verify.history import (
    Action,
    ConditionNotMet,
    Delete,
    Get,
    Increment,
    IncrementResult,
    Operation,
    Put,
    RecordedOutcome,
    Result,
    WriteResult,
)
from tests.support.verify.oracle import SequentialOracle

MODELS = pytest.mark.parametrize("model", [None, Register()], ids=["kv", "register"])
BUY = Increment(b"n", -1, min=0)


def draw_history(random: Random, unknown_fraction: float) -> History:
    """Return overlapping operations, with the results of the real state machine."""
    oracle = SequentialOracle()
    history = []
    for instant in range(25):
        key = random.choice((b"n", b"m"))
        increment = Increment(
            key,
            by=random.randint(-2, 2),
            min=random.choice((None, -1, 1)),
            max=random.choice((None, 1, 3)),
            if_op=random.choice((None, None, None, "==", "!=", "<", "<=", ">", ">=")),
            if_value=random.randint(-1, 2),
        )
        put = Put(key, random.choice((b"0", b"1", b"2", b"3", b"text")))
        action: Action = random.choice((increment, increment, increment, put, Get(key), Delete(key)))
        call, end = instant - 3 * random.random(), instant + 3 * random.random()
        if random.random() < unknown_fraction:
            if random.random() < 0.7:
                oracle.execute(action)
            history.append(Operation("c", action, call, inf, RecordedOutcome.UNKNOWN))
        else:
            history.append(Operation("c", action, call, end, RecordedOutcome.OK, oracle.execute(action)))
    return history


@pytest.mark.slow
@MODELS
def test_histories_of_real_state_machine_pass_and_survive_file_format(model: Model | None) -> None:
    for seed in range(40):
        history = draw_history(Random(seed), unknown_fraction=0.25)
        assert check(history, model), seed
        assert read_history(write_history(history)) == history


def test_any_wrong_sum_is_detected() -> None:
    history = draw_history(Random(1), unknown_fraction=0)
    tampered = [
        [*history[:at], replace(op, result=replace(op.result, value=op.result.value + 1)), *history[at + 1 :]]
        for at, op in enumerate(history)
        if isinstance(op.result, IncrementResult) and op.result.value is not None
    ]
    assert {check(history).result for history in tampered} == {CheckResult.NOT_LINEARIZABLE}


@MODELS
@pytest.mark.parametrize(
    ("stock", "action", "result", "is_legal"),
    [
        (b"1", BUY, IncrementResult(value=0), True),
        (b"1", BUY, ConditionNotMet(), False),
        (b"0", BUY, ConditionNotMet(), True),
        (b"0", BUY, IncrementResult(value=-1), False),
        # The increment was applied twice.
        (b"2", BUY, IncrementResult(value=0), False),
        (b"9", Increment(b"n", -50, if_op=">", if_value=49), ConditionNotMet(), True),
        (b"9", Increment(b"n", -50, if_op=">", if_value=49), IncrementResult(value=-41), False),
    ],
)
def test_purchase_must_match_stock(
    model: Model | None, stock: bytes, action: Increment, result: Result, *, is_legal: bool
) -> None:
    history = [
        Operation("a", Put(b"n", stock), 0, 1, RecordedOutcome.OK, WriteResult()),
        Operation("b", action, 2, 3, RecordedOutcome.OK, result),
    ]
    verdict = check(history, model)
    assert bool(verdict) == is_legal
    if not is_legal:
        assert f"increment n by {action.by}" in report.render_text(history, verdict)
