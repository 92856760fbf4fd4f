"""Tests for applying large commands in short slices, without exposing partial results."""

import sys
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from raftkv.state_machine.commands.commands import (
    BatchCommand,
    BatchId,
    Command,
    EtcdEnvelope,
    GrantLease,
    IdempotentCommand,
    RevokeLease,
    Tick,
    encode,
)
from raftkv.state_machine.commands.cost import PLAIN_OPERATION_COST
from raftkv.state_machine.commands.etcd import EtcdDelete, EtcdPut, EtcdRange, EtcdTxn
from raftkv.state_machine.commands.operations import (
    Compare,
    CompareOperator,
    CompareTarget,
    DeleteRange,
    GetRange,
    Put,
    Txn,
)
from raftkv.state_machine.commands.results import EtcdResult, RejectedResult, TxnResult
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store import history
from raftkv.state_machine.store.locks import LOCK, LockId
from raftkv.state_machine.store.range_reader import RangeReader
from raftkv.state_machine.store.slices import SLICE_ROWS, batched
from tests.support.state_machine.harness import StateMachineHarness, copy_via_snapshot, export_chunks

LEASE = 1_000_000
TTL_MS = 1_000
QUEUE = LockId(LOCK, b"lock")
UNCHANGED = Compare(b"k", CompareTarget.VERSION, CompareOperator.EQUAL, 1, b"l")
COMMANDS: dict[str, Command] = {
    "deletion": DeleteRange(b"k", b"l"),
    "revocation": RevokeLease(LEASE),
    "expiry": Tick(),
    "transaction": Txn(
        [UNCHANGED],
        [
            Put(b"new", b"", ttl_ms=10**6),
            DeleteRange(b"k", b"l"),
            Put(b"k1", b"", lease=LEASE),
            GetRange(b"k", None, 9),
        ],
        [],
    ),
    "failure": Txn(
        [], [Put(b"new", b"", ttl_ms=10**6), DeleteRange(b"k", b"l"), Put(b"x", b"", lease=10**9)], []
    ),
    "etcd": EtcdEnvelope(
        EtcdTxn(
            [UNCHANGED],
            [
                EtcdDelete(b"k", b"l", True),
                EtcdPut(b"new", b""),
                EtcdRange(b"k", None),
                EtcdRange(b"k", None, 0, 2),
            ],
            [],
        )
    ),
    "stored result": IdempotentCommand("key", b"", EtcdEnvelope(EtcdDelete(b"k", b"l", True))),
}


def make_filled_harness(keys: int, slice_rows: int = SLICE_ROWS) -> StateMachineHarness:
    """A third of the keys is attached to ``LEASE``, and a third has TTLs."""
    harness = StateMachineHarness()
    harness.execute(encode(GrantLease(LEASE, TTL_MS)))
    puts = [
        Put(b"k%06d" % n, b"v", lease=LEASE * (n % 3 == 1), ttl_ms=10**6 * (n % 3 == 2)) for n in range(keys)
    ]
    Random(1).shuffle(puts)
    for batch in batched([*puts, Put(QUEUE.entry_key(b"1"), b"", lease=LEASE)], 300):
        assert isinstance(harness.execute(encode(Txn([], batch, []))), TxnResult)
    harness.machine.store.rows_per_slice = slice_rows
    return harness


def apply(machine: KvMachine, name: str, between: Callable[[], object] = lambda: None) -> Any:
    data = machine.encode_batch(BatchId("n2", 1, 1, 1), [encode(COMMANDS[name])])
    slices = machine.apply_in_slices(TTL_MS * (name == "expiry"), data)
    try:
        while True:
            next(slices)
            between()
    except StopIteration as done:
        return done.value.results[0]


def content(result: Any) -> Any:
    if isinstance(result, TxnResult):
        return result.succeeded, [content(each) for each in result.results]
    return (list(result.items), result.count) if isinstance(result, EtcdResult) else result


def visible(machine: KvMachine) -> Any:
    store = machine.store
    return (
        (
            store.revision,
            store.size_bytes,
            len(store),
            machine.checksum,
            store.lock_order.count_entries(QUEUE.prefix),
        ),
        list(store.iter_rows(b"", None)),
        list(store.changes_since(0)),
        [store.get_at_revision(b"k%06d" % number, 2) for number in range(9)],
        {
            lease: store.list_leased_keys(lease)
            for lease, row in machine.leases.iter_snapshot()
            if machine.is_lease_visible(lease, row)
        },
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", COMMANDS)
def test_incrementally_applied_command_is_atomic_to_readers_and_matches_applying_at_once(name: str) -> None:
    sliced = make_filled_harness(900, 100).machine
    whole = make_filled_harness(900, 10**6).machine
    before = visible(sliced)
    revision = sliced.store.revision
    seen = []
    result = apply(sliced, name, lambda: seen.append(visible(sliced)))
    assert content(result) == content(apply(whole, name, pytest.fail))
    assert export_chunks(sliced) == export_chunks(whole)
    assert isinstance(result, RejectedResult) == (name == "failure")
    assert sliced.store.revision == revision + (name != "failure")
    after = visible(copy_via_snapshot(whole))
    assert visible(sliced) == after
    assert len(seen) > 3
    assert seen == [before] * seen.count(before) + [after] * (len(seen) - seen.count(before))


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, 24, 2))
def test_store_snapshot_opened_and_read_while_command_is_partly_applied_is_consistent(first: int) -> None:
    machine = make_filled_harness(2_400, 400).machine
    store = machine.store
    snapshots = [machine.store.open_snapshot()]
    rows = []
    expected = []
    numbers = iter(range(1_000))

    def between() -> None:
        if (number := next(numbers)) == first:
            snapshots.append(store.open_snapshot())
            expected.extend(part for pair in store.iter_rows(b"", None) for part in pair)
        if number >= first and number % 6 == 0 and not snapshots[1].is_exhausted:
            rows.extend(snapshots[1].read_chunk())

    apply(machine, "deletion", between)
    while len(snapshots) < 2 or not snapshots[1].is_exhausted:
        between()
    assert rows == expected


@pytest.mark.deep
@pytest.mark.parametrize("name", COMMANDS)
def test_large_command_makes_bounded_number_of_function_calls_between_yields(name: str) -> None:
    """The bound equals the number of keys, so no slice can make a call for every key."""
    machine = make_filled_harness(30_000).machine
    calls = [0]

    def count(frame: Any, event: str, argument: Any) -> None:
        calls[-1] += event in ("call", "c_call")

    sys.setprofile(count)
    try:
        apply(machine, name, lambda: calls.append(0))
    finally:
        sys.setprofile(None)
    assert max(calls) < 30_000 < sum(calls)


def test_range_reader_catches_up_with_large_deletion_incrementally() -> None:
    machine = make_filled_harness(5_000).machine
    reader = RangeReader(machine.store, machine.store.revision, b"k", b"l")
    apply(machine, "deletion")
    assert [reader.catch_up() for _ in range(3)] == [False, False, True]
    assert reader.count() == len(reader.read_page(10_000).items) == 5_000


def test_next_write_does_not_evict_oversized_revision_from_history(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness = make_filled_harness(5_000)
    before = harness.machine.store.revision
    monkeypatch.setattr(history, "MAX_CHANGES", 4_000)
    apply(harness.machine, "deletion")
    harness.execute(encode(Put(b"next", b"")))
    assert len(list(harness.machine.store.changes_since(before))) == 5_001


def test_over_budget_deletion_of_leased_keys_stops_within_budget_and_deletes_nothing() -> None:
    """Otherwise, one batch could block all nodes for hours."""
    machine = make_filled_harness(3_000, 100).machine
    machine.work_limit = 30_000
    data = machine.encode_batch(
        BatchId("n2", 1, 1, 1), [encode(BatchCommand([DeleteRange(b"k", b"l")] * 60))]
    )
    assert len(list(machine.apply_in_slices(0, data))) <= machine.work_limit // (PLAIN_OPERATION_COST * 100)
    assert machine.store.count(b"k", b"l") == 3_000


def test_replacing_store_contents_mid_command_clears_record_of_leases_left_without_keys() -> None:
    machine = make_filled_harness(900, 100).machine
    other = make_filled_harness(9).machine
    data = machine.encode_batch(BatchId("n2", 1, 1, 1), [encode(COMMANDS["deletion"])])
    assert any(machine.store.emptied_leases for _ in machine.apply_in_slices(0, data))
    machine.store.replace_contents(other.store)
    assert not machine.store.emptied_leases
