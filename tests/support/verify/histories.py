"""Generated histories for the checkers."""

from dataclasses import replace
from random import Random

from raftkv.verify.history import (
    Action,
    Condition,
    ConditionKind,
    ConditionNotMet,
    Delete,
    DeleteResult,
    Get,
    List,
    Operation,
    Put,
    ReadResult,
    RecordedOutcome,
    Result,
    WriteResult,
)
from tests.support.verify.notation import LOST, get, put
from tests.support.verify.oracle import SequentialOracle

History = list[Operation]


def generate_action(random: Random, keys: int, revision: int) -> Action:
    key = b"k%d" % random.randrange(keys)
    condition = None
    if random.random() < 0.4:
        kind = random.choice(list(ConditionKind))
        revisions = tuple(random.randrange(revision + 2) for _ in range(random.randint(1, 2)))
        condition = Condition(kind, revisions if "revision" in kind else ())
    match random.randrange(10):
        case 0 | 1 | 2 | 3:
            return Put(key, b"%d" % random.randrange(6), condition)
        case 4 | 5:
            return Delete(key, condition)
        case 6 | 7 | 8:
            return Get(key)
    return List(limit=random.randint(1, 3), reverse=random.random() < 0.5)


def generate_history(random: Random, size: int, *, keys: int, lost: float, overlap: float) -> History:
    """Generate a linearizable history, in which operation i takes effect at time i.

    An operation whose response is lost may not take effect at all.
    """
    machine = SequentialOracle()
    operations: History = []
    revision = 0
    for index in range(size):
        action = generate_action(random, keys, revision)
        call = index - random.random() * overlap
        end = index + random.random() * overlap
        if random.random() < lost:
            if random.random() < 0.6:
                machine.execute(action)
            operations.append(Operation(f"c{index}", action, call, LOST, RecordedOutcome.UNKNOWN))
            continue
        result = machine.execute(action)
        revision = result.revision or 0
        operations.append(Operation(f"c{index}", action, call, end, RecordedOutcome.OK, result))
    random.shuffle(operations)
    return operations


def without_revisions(result: Result | None) -> Result | None:
    match result:
        case WriteResult():
            return WriteResult()
        case DeleteResult(deleted):
            return DeleteResult(deleted)
        case ConditionNotMet():
            return ConditionNotMet()
        case ReadResult(item) if item is not None:
            return ReadResult(replace(item, create_revision=None, mod_revision=None, version=None))
        case ReadResult():
            return ReadResult(None)
    return result


def make_intractable_history() -> History:
    """Build a history that makes a naive search try every permutation of its writes.

    It has 40 concurrent puts, followed by a read of a value that was never written.
    """
    puts = [put(f"c{n}", f"a={n}", n / 100, 10 + n / 100) for n in range(40)]
    return [*puts, get("r", "a=nobody", 20, 21)]
