"""Histories made from the real machine with random overlap must pass; with one answer changed, the checkers
must agree with a search through all permutations, which is slow, short and plainly right.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import combinations, permutations
from random import Random

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftkv.verify import check, linearizability, revisions
from raftkv.verify.history import (
    Action,
    Cas,
    ConditionNotMet,
    Delete,
    DeleteResult,
    Get,
    Item,
    ListResult,
    Operation,
    Put,
    ReadResult,
    RecordedOutcome,
    Result,
    WriteResult,
)
from raftkv.verify.models import Model, Register
from tests.support.scale import examples
from tests.support.verify.histories import History, history, without_revisions
from tests.support.verify.machine import Machine
from tests.support.verify.notation import LOST

CHECKED = examples(400)


# -- making them -------------------------------------------------------------------------------------------


def changed(random: Random, result: Result) -> Result:
    """Another answer to the same question."""
    shift = random.choice((-2, -1, 1, 2))

    def other(number: int | None) -> int:
        return max(0, (number or 0) + shift)

    match result:
        case WriteResult(revision, version):
            return random.choice(
                (WriteResult(other(revision), version), WriteResult(revision, other(version)))
            )
        case DeleteResult(deleted, revision):
            return random.choice(
                (DeleteResult(1 - deleted, revision), DeleteResult(deleted, other(revision)))
            )
        case ConditionNotMet(mod, revision):
            return random.choice(
                (
                    ConditionNotMet(other(mod), revision),
                    ConditionNotMet(mod, other(revision)),
                    WriteResult(revision),
                )
            )
        case ReadResult(None, revision):
            return ReadResult(None, other(revision))
        case ReadResult(item, revision) if item is not None:
            name = random.choice(("value", "create_revision", "mod_revision", "version", "item", "revision"))
            if name in ("item", "revision"):
                return ReadResult(None, revision) if name == "item" else ReadResult(item, other(revision))
            value = b"%d" % random.randrange(6) if name == "value" else other(getattr(item, name))
            return ReadResult(replace(item, **{name: value}), revision)
        case ListResult(items, more, revision):
            kept = tuple(item for item in items if random.random() < 0.7)
            return random.choice((ListResult(kept, more, revision), ListResult(items, more, other(revision))))
    raise AssertionError(result)


def mutated(random: Random, made: History) -> History:
    """One answer changed."""
    places = [place for place, o in enumerate(made) if o.result is not None]
    if not places:
        return made
    place = random.choice(places)
    operation = made[place]
    assert operation.result is not None
    result = changed(random, operation.result)
    if isinstance(result, WriteResult) and isinstance(operation.action, Delete):
        result = DeleteResult(1, result.revision)
    return [*made[:place], replace(operation, result=result), *made[place + 1 :]]


# -- the plain truth ---------------------------------------------------------------------------------------


def explained(made: History, fits: Callable[[tuple[Operation, ...]], bool]) -> bool:
    """Whether some order of the answered operations and some of the others, allowed by their times, fits."""
    answered = [o for o in made if o.outcome is RecordedOutcome.OK]
    others = [o for o in made if o.outcome is RecordedOutcome.UNKNOWN]
    return any(
        fits(order)
        for size in range(len(others) + 1)
        for some in combinations(others, size)
        for order in permutations([*answered, *some])
        if all(not b.end < a.call for a, b in combinations(order, 2))
    )


def fits_machine(order: tuple[Operation, ...]) -> bool:
    machine = Machine()
    return all(_same(machine.do(o.action), o.result) for o in order)


def _same(truth: Result, told: Result | None) -> bool:
    if isinstance(truth, WriteResult) and isinstance(told, WriteResult) and told.version is None:
        return truth.revision == told.revision
    return told is None or truth == told


def fits_model(model: Model) -> Callable[[tuple[Operation, ...]], bool]:
    def fits(order: tuple[Operation, ...]) -> bool:
        state = model.initial
        for operation in order:
            after = model.step(state, operation)
            if after is None:
                return False
            state = after
        return True

    return fits


# -- the tests ---------------------------------------------------------------------------------------------


@pytest.mark.deep
@CHECKED
@given(
    st.integers(0, 2**32),
    st.integers(0, 60),
    st.integers(1, 4),
    st.sampled_from((0, 0.1, 0.4)),
    st.floats(0, 12),
)
def test_legal_histories_pass(seed: int, size: int, keys: int, lost: float, overlap: float) -> None:
    made = history(Random(seed), size, keys=keys, lost=lost, overlap=overlap)
    verdict = check(made)
    assert verdict, verdict.reason
    stripped = [replace(o, result=without_revisions(o.result)) for o in made]
    assert linearizability.check(stripped), "less was observed, and that refused"


@CHECKED
@given(st.integers(0, 2**32), st.integers(1, 6), st.integers(1, 2), st.floats(0, 4))
def test_one_answer_changed(seed: int, size: int, keys: int, overlap: float) -> None:
    random = Random(seed)
    made = mutated(random, history(random, size, keys=keys, lost=0, overlap=overlap))
    truth = explained(made, fits_machine)
    assert bool(check(made)) is truth
    assert bool(revisions.check(made)) is truth, "where all is answered, revisions tell it all"


@CHECKED
@given(st.integers(0, 2**32), st.integers(1, 5), st.floats(0, 4))
def test_one_answer_changed_where_others_were_lost(seed: int, size: int, overlap: float) -> None:
    random = Random(seed)
    made = mutated(random, history(random, size, keys=1, lost=0.4, overlap=overlap))
    if explained(made, fits_machine):
        verdict = check(made)
        assert verdict, verdict.reason


@CHECKED
@given(st.integers(0, 2**32), st.integers(1, 6), st.floats(0, 5))
@example(4340, 5, 1.0)  # a put of the current value overlaps a deletion
def test_a_register_is_searched_exactly(seed: int, size: int, overlap: float) -> None:
    random = Random(seed)
    made: History = []
    for moment in range(size):
        value = b"%d" % random.randrange(3)
        seen = b"%d" % random.randrange(3)
        action: Action = random.choice((Put(b"a", value), Cas(b"a", seen, value), Get(b"a"), Delete(b"a")))
        result: Result
        match action:
            case Get():
                result = ReadResult(random.choice((None, Item(seen))))
            case Delete():
                result = DeleteResult(random.randrange(2))
            case Cas():
                result = random.choice((WriteResult(), ConditionNotMet()))
            case _:
                result = WriteResult()
        call = moment - random.random() * overlap
        end = moment + random.random() * overlap
        is_lost = random.random() < 0.2
        outcome = RecordedOutcome.UNKNOWN if is_lost else RecordedOutcome.OK
        made.append(
            Operation("c", action, call, LOST if is_lost else end, outcome, None if is_lost else result)
        )
    made = [o for o in made if o.outcome is RecordedOutcome.OK or not o.is_read_only]
    assert bool(linearizability.check(made, Register())) is explained(made, fits_model(Register()))
