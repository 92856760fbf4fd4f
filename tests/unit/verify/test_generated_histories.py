"""Property tests for the history checkers.

Histories generated from the real state machine must pass. With one result mutated, the checkers must agree
with a brute-force search of all permutations.
"""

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
from tests.support.verify.histories import History, generate_history, without_revisions
from tests.support.verify.notation import LOST
from tests.support.verify.oracle import SequentialOracle

MANY_EXAMPLES = examples(400)


# -- history mutation --


def mutate_result(random: Random, result: Result) -> Result:
    """Return a randomly altered result for the same request."""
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


def mutate_history(random: Random, operations: History) -> History:
    """Return the history with one result altered."""
    places = [place for place, o in enumerate(operations) if o.result is not None]
    if not places:
        return operations
    place = random.choice(places)
    operation = operations[place]
    assert operation.result is not None
    result = mutate_result(random, operation.result)
    if isinstance(result, WriteResult) and isinstance(operation.action, Delete):
        result = DeleteResult(1, result.revision)
    return [*operations[:place], replace(operation, result=result), *operations[place + 1 :]]


# -- brute-force oracle --


def has_valid_order(operations: History, fits: Callable[[tuple[Operation, ...]], bool]) -> bool:
    """Return whether the completed operations, plus any unknown ones, fit in some real-time order."""
    answered = [o for o in operations if o.outcome is RecordedOutcome.OK]
    others = [o for o in operations if o.outcome is RecordedOutcome.UNKNOWN]
    return any(
        fits(order)
        for size in range(len(others) + 1)
        for some in combinations(others, size)
        for order in permutations([*answered, *some])
        if all(not b.end < a.call for a, b in combinations(order, 2))
    )


def fits_machine(order: tuple[Operation, ...]) -> bool:
    machine = SequentialOracle()
    return all(_same(machine.execute(o.action), o.result) for o in order)


def _same(expected: Result, observed: Result | None) -> bool:
    if isinstance(expected, WriteResult) and isinstance(observed, WriteResult) and observed.version is None:
        return expected.revision == observed.revision
    return observed is None or expected == observed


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


# -- tests --


@pytest.mark.deep
@MANY_EXAMPLES
@given(
    st.integers(0, 2**32),
    st.integers(0, 60),
    st.integers(1, 4),
    st.sampled_from((0, 0.1, 0.4)),
    st.floats(0, 12),
)
def test_checkers_accept_generated_valid_histories_with_and_without_revisions(
    seed: int, size: int, keys: int, lost: float, overlap: float
) -> None:
    operations = generate_history(Random(seed), size, keys=keys, lost=lost, overlap=overlap)
    verdict = check(operations)
    assert verdict, verdict.reason
    stripped = [replace(o, result=without_revisions(o.result)) for o in operations]
    assert linearizability.check(stripped), "less was observed, and that refused"


@pytest.mark.slow
@MANY_EXAMPLES
@given(st.integers(0, 2**32), st.integers(1, 6), st.integers(1, 2), st.floats(0, 4))
def test_checkers_agree_with_brute_force_on_mutated_history(
    seed: int, size: int, keys: int, overlap: float
) -> None:
    random = Random(seed)
    operations = mutate_history(random, generate_history(random, size, keys=keys, lost=0, overlap=overlap))
    truth = has_valid_order(operations, fits_machine)
    assert bool(check(operations)) is truth
    assert bool(revisions.check(operations)) is truth, "where all is answered, revisions tell it all"


@pytest.mark.slow
@MANY_EXAMPLES
@given(st.integers(0, 2**32), st.integers(1, 5), st.floats(0, 4))
def test_checkers_accept_history_with_lost_responses_if_brute_force_finds_valid_order(
    seed: int, size: int, overlap: float
) -> None:
    random = Random(seed)
    operations = mutate_history(random, generate_history(random, size, keys=1, lost=0.4, overlap=overlap))
    if has_valid_order(operations, fits_machine):
        verdict = check(operations)
        assert verdict, verdict.reason


@pytest.mark.slow
@MANY_EXAMPLES
@given(st.integers(0, 2**32), st.integers(1, 6), st.floats(0, 5))
@example(4340, 5, 1.0)  # a put of the current value overlaps a deletion
def test_register_checker_agrees_with_brute_force_on_random_history(
    seed: int, size: int, overlap: float
) -> None:
    random = Random(seed)
    operations: History = []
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
        operations.append(
            Operation("c", action, call, LOST if is_lost else end, outcome, None if is_lost else result)
        )
    operations = [o for o in operations if o.outcome is RecordedOutcome.OK or not o.is_read_only]
    assert bool(linearizability.check(operations, Register())) is has_valid_order(
        operations, fits_model(Register())
    )
