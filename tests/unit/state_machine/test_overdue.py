"""Tests that no command finds an overdue key, and that only those that meet many of them wait."""

from collections.abc import Iterable
from typing import Any

import pytest

from raftkv.state_machine.commands.commands import (
    BatchCommand,
    Command,
    EtcdEnvelope,
    ExpireKeys,
    GrantLease,
    IdempotentCommand,
    KeepAlive,
    UserCommand,
    encode,
)
from raftkv.state_machine.commands.etcd import EtcdDelete, EtcdPut, EtcdRange, EtcdTxn
from raftkv.state_machine.commands.operations import (
    Claim,
    Compare,
    CompareOperator,
    CompareTarget,
    Condition,
    ConditionKind,
    Delete,
    DeleteRange,
    Get,
    GetRange,
    Increment,
    Put,
    Txn,
)
from raftkv.state_machine.commands.results import PostponedResult, RejectionCode
from tests.support.state_machine.harness import StateMachineHarness

# With this limit, an entry sweeps 25 keys.
WORK_LIMIT = 800
UNSWEPT_KEYS = 400


def make_store(
    overdue: Iterable[bytes] = (), live: Iterable[bytes] = (), level: int | None = None
) -> StateMachineHarness:
    """Return a store whose sweep has to delete many other keys before it gets to ``overdue``."""
    harness = StateMachineHarness(level)
    for key in (*(b"other/%04d" % number for number in range(UNSWEPT_KEYS)), *overdue):
        harness.execute(encode(Put(key, b"7", ttl_ms=100)))
    for key in live:
        harness.execute(encode(Put(key, b"7")))
    harness.machine.work_limit = WORK_LIMIT
    harness.time_ms = 100
    return harness


def numbered(prefix: bytes, count: int) -> list[bytes]:
    return [b"%b%04d" % (prefix, number) for number in range(count)]


def exists(key: bytes, end: bytes | None = None) -> Compare:
    return Compare(key, CompareTarget.EXISTS, CompareOperator.EQUAL, 1, end)


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("command", "field", "expected"),
    [
        (Get(b"k"), "item", None),
        (Put(b"k", b""), "version", 1),
        (Put(b"k", b"", condition=Condition(ConditionKind.ABSENT)), "version", 1),
        (Delete(b"k"), "deleted", 0),
        (Increment(b"k", 1), "value", 1),
        (GetRange(b"k", b"l", 5), "items", ()),
        (DeleteRange(b"k", b"l"), "deleted", 0),
        (Txn([exists(b"k")], [], []), "succeeded", False),
        (Txn([exists(b"k", b"l")], [], []), "succeeded", False),
        (UserCommand("anna", IdempotentCommand("once", b"", Delete(b"k"))), "deleted", 0),
        (EtcdEnvelope(EtcdPut(b"k", b"", with_previous=True)), "items", ()),
        (EtcdEnvelope(EtcdDelete(b"k", b"l")), "count", 0),
        (EtcdEnvelope(EtcdRange(b"k", b"l", count_only=True)), "count", 0),
        (EtcdEnvelope(EtcdTxn([exists(b"k")], [], [])), "succeeded", False),
    ],
    ids=lambda value: getattr(value, "op", ""),
)
def test_command_does_not_find_an_overdue_key(command: Command, field: str, expected: Any) -> None:
    assert getattr(make_store([b"k"]).execute(encode(command)), field) == expected
    # The same command does find the key if that is live, or the cluster has 0.10.0's level.
    for harness in make_store(live=[b"k"]), make_store([b"k"], level=2):
        assert getattr(harness.execute(encode(command)), field, "rejected") != expected


def test_overdue_key_ttl_can_be_neither_renewed_nor_attached_to() -> None:
    for make_command in KeepAlive, lambda lease: Put(b"new", b"", lease=lease):
        harness = make_store([b"k"])
        command = make_command(harness.machine.store.get(b"k").lease)
        assert harness.execute(encode(command)).reason is RejectionCode.NO_SUCH_LEASE


def test_expire_keys_deletes_only_overdue_keys() -> None:
    harness = make_store([b"k"])
    overdue = harness.machine.store.get(b"k").lease
    running = harness.execute(encode(Put(b"running", b"", ttl_ms=100))).lease
    harness.execute(encode(ExpireKeys([overdue, running, 123_456])))
    assert [harness.machine.store.get(key) is None for key in (b"k", b"running")] == [True, False]


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    "removal", [Delete(b"a/0"), DeleteRange(b"a/", b"a0", limit=1), Claim(b"a/", b"a/1", lease=9_000)]
)
@pytest.mark.parametrize("is_one_command", [False, True])
def test_range_reaches_further_after_an_earlier_operation(removal: Any, is_one_command: bool) -> None:
    harness = make_store([b"a/2"], live=[b"a/0", b"a/1"])
    harness.execute(encode(GrantLease(9_000, 1_000)))
    is_claim = isinstance(removal, Claim)
    read = Claim(b"a/", b"a0", lease=9_000) if is_claim else GetRange(b"a/", b"a0", 1)
    commands = [removal, read, read] if is_claim else [removal, read]
    if is_one_command:
        results = harness.execute(encode(BatchCommand(commands))).results
    else:
        harness.machine.work_limit = 8_000
        results = harness.execute_batch(list(map(encode, commands)))
    assert (results[-1].claimed is None) if is_claim else not results[-1].more


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    "command",
    [
        GetRange(b"a/", b"b", 5),
        GetRange(b"a/", b"a/z", 150, reverse=True),
        DeleteRange(b"a/", b"b", limit=20),
        Txn([Compare(b"a/", CompareTarget.VERSION, CompareOperator.EQUAL, 1, b"a/z")], [], []),
        Txn([exists(b"a/", b"b")], [], []),
        Claim(b"a/", b"b", lease=9_000),
    ],
    ids=lambda command: command.op,
)
def test_command_does_not_wait_for_overdue_keys_beyond_its_reach(command: Command) -> None:
    harness = make_store(numbered(b"a/z", 400), live=numbered(b"a/", 300))
    harness.execute(encode(GrantLease(9_000, 1_000)))
    result = harness.execute(encode(command))
    assert not isinstance(result, PostponedResult)
    assert not hasattr(result, "reason")
    assert harness.machine.store.count(b"a/z", b"b") == 400


def test_deletion_beyond_the_work_budget_is_rejected_at_once() -> None:
    result = make_store(live=numbered(b"a/", 1_000)).execute(encode(DeleteRange(b"a/", b"b")))
    assert result.reason is RejectionCode.WORK_BUDGET_EXCEEDED


def test_command_that_meets_many_overdue_keys_waits_but_holds_up_no_other() -> None:
    harness = make_store([*numbered(b"a/", 100), b"b"], live=[b"a/z"])
    commands = [encode(IdempotentCommand("once", b"", GetRange(b"a/", b"b", 5))), encode(Get(b"b"))]
    attempts = [harness.execute_batch(commands) for _ in range(4)]
    assert [isinstance(listing, PostponedResult) for listing, _ in attempts] == [True, True, True, False]
    assert [key for key, _ in attempts[-1][0].items] == [b"a/z"]
    assert all(read.item is None for _, read in attempts[:-1])
    assert harness.machine.may_have_overdue_keys
