"""Tests for the work budget, which bounds a command's cost regardless of the store's contents.

Costs are counted in steps, so no clock is needed.
"""

import pytest

from raftkv.state_machine.commands import etcd
from raftkv.state_machine.commands.commands import BatchId, EtcdEnvelope, encode
from raftkv.state_machine.commands.cost import (
    DELETE_PAGE_KEYS,
    OPERATION_COST,
    RANGE_COST,
    SHORT_COMMAND_COST,
    max_keys_per_lease,
)
from raftkv.state_machine.commands.operations import Compare, CompareOperator, CompareTarget
from raftkv.state_machine.commands.results import (
    BatchResult,
    DeleteResult,
    LeaseResult,
    PostponedResult,
    PutResult,
    RejectedResult,
    RejectionCode,
    TxnResult,
)
from raftkv.state_machine.engine.machine import KvMachine
from tests.support.state_machine.harness import StateMachineHarness, copy_via_snapshot
from tools.harness.encoded import (
    encode_batch_command,
    encode_compact,
    encode_delete,
    encode_delete_range,
    encode_get,
    encode_grant,
    encode_idempotent,
    encode_increment,
    encode_keep_alive,
    encode_put,
    encode_puts,
    encode_range,
    encode_revoke,
    encode_tick,
    encode_txn,
)

KEYS = 30_000
COMPARE_ALL_KEYS = Compare(b"k", CompareTarget.VERSION, CompareOperator.GREATER, 0, b"l")


class MeteredMachine(StateMachineHarness):
    """A state machine with the smallest work budget. ``work`` is the cost of the last entry."""

    work = 0

    def __init__(self) -> None:
        super().__init__()
        self.machine.work_limit = SHORT_COMMAND_COST

    def execute(self, command: bytes) -> object:
        self.seq += 1
        data = self.machine.encode_batch(BatchId("n1", 1, self.seq, self.seq), [command])
        applied = self.machine.apply(self.time_ms, data)
        assert applied is not None
        assert applied.results is not None
        self.work = applied.total_cost_steps
        return applied.results[0]

    def is_too_costly(self, command: bytes, limit: int = SHORT_COMMAND_COST) -> bool:
        """Return whether the command is rejected. If so, assert that it changed nothing, within budget."""
        before = self.machine.store.revision, self.machine.checksum, len(self.machine.store)
        result = self.execute(command)
        if not isinstance(result, RejectedResult):
            return False
        assert result.reason is RejectionCode.WORK_BUDGET_EXCEEDED
        assert before == (self.machine.store.revision, self.machine.checksum, len(self.machine.store))
        assert self.work <= limit
        return True


def fill(harness: StateMachineHarness, keys: int) -> None:
    for start in range(0, keys, 1_000):
        puts = [(b"k%06d" % number, b"x") for number in range(start, min(keys, start + 1_000))]
        assert isinstance(harness.execute(encode_puts(puts)), BatchResult)


@pytest.fixture(scope="module")
def large() -> MeteredMachine:
    """A machine that the tests share, so no test may change its existing keys."""
    harness = MeteredMachine()
    fill(harness, KEYS)
    harness.execute(encode_put(b"big", b"v" * (1 << 20)))
    return harness


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        pytest.param(
            encode_txn([COMPARE_ALL_KEYS], [encode_put(b"new", b"")], []), id="one compare of all keys"
        ),
        pytest.param(encode_txn([COMPARE_ALL_KEYS] * 60, [encode_put(b"new", b"")], []), id="many of them"),
        pytest.param(
            encode_txn([], [encode_put(b"new", b""), encode_delete_range(b"k", None)], []), id="delete"
        ),
        pytest.param(encode_delete_range(b"", None), id="delete of everything"),
        pytest.param(encode_delete_range(b"", None, KEYS), id="a page that is too large"),
        pytest.param(encode_txn([], [encode_range(b"k", None, 10_000)] * 3, []), id="reads of many rows"),
        pytest.param(
            encode_txn([Compare(b"big", CompareTarget.VALUE, CompareOperator.NOT_EQUAL, b"")] * 100, [], []),
            id="compares of a large value",
        ),
        pytest.param(
            encode_txn([], [encode_delete_range(b"k00", b"k01"), *[encode_range(b"a", b"b", 1)] * 900], []),
            id="ranges over what it has changed",
        ),
        pytest.param(encode_batch_command([encode_increment(b"n", 1)] * 20_000), id="a batch of too much"),
    ],
)
def test_command_over_work_budget_is_rejected_and_changes_nothing(
    large: MeteredMachine, command: bytes
) -> None:
    assert large.is_too_costly(command)
    assert large.is_too_costly(encode_idempotent("payment" + str(hash(command)), b"", command))


def test_range_compare_stops_at_first_key_that_decides_outcome(large: MeteredMachine) -> None:
    for compare in (
        Compare(b"k", CompareTarget.VERSION, CompareOperator.GREATER, 1, b"l"),
        Compare(b"k", CompareTarget.VALUE, CompareOperator.EQUAL, b"y", b"l"),
        Compare(b"k", CompareTarget.EXISTS, CompareOperator.EQUAL, 1, b"l"),
        Compare(b"k", CompareTarget.EXISTS, CompareOperator.EQUAL, 0, b""),
    ):
        result = large.execute(encode_txn([compare] * 50, [], []))
        assert isinstance(result, TxnResult)
        assert result.succeeded == (compare.target is CompareTarget.EXISTS and compare.operand == 1)
        assert large.work < 50 * (OPERATION_COST + RANGE_COST + 3), compare
    undecided = encode_txn(
        [Compare(b"k", CompareTarget.VERSION, CompareOperator.EQUAL, 7, b"l"), COMPARE_ALL_KEYS], [], []
    )
    assert isinstance(large.execute(undecided), TxnResult), "those behind one that fails aren't looked at"


def test_batch_rejects_only_command_that_exceeds_work_budget(large: MeteredMachine) -> None:
    commands = [
        encode_get(b"k000000"),
        encode_txn([COMPARE_ALL_KEYS], [], []),
        *[encode_get(b"k000001")] * 1_000,
    ]
    result = large.execute(encode_batch_command(commands))
    assert isinstance(result, BatchResult)
    assert result.results is not None
    rejected = [
        index
        for index, command_result in enumerate(result.results)
        if isinstance(command_result, RejectedResult)
    ]
    assert rejected == [1]
    assert large.work <= SHORT_COMMAND_COST


@pytest.mark.slow
def test_large_range_is_deleted_in_pages_within_work_budget() -> None:
    harness = MeteredMachine()
    fill(harness, KEYS)
    pages = []
    while not pages or pages[-1].more:
        page = harness.execute(encode_delete_range(b"k", b"l", DELETE_PAGE_KEYS))
        assert isinstance(page, DeleteResult)
        assert harness.work <= SHORT_COMMAND_COST
        pages.append(page)
    assert sum(page.deleted for page in pages) == KEYS
    assert len(pages) == -(-KEYS // DELETE_PAGE_KEYS)
    assert not len(harness.machine.store)
    assert harness.execute(encode_delete_range(b"k", b"l", 5)) == DeleteResult(
        0, harness.machine.store.revision
    )


def test_paginated_range_delete_removes_fewer_keys_per_page_when_keys_are_long() -> None:
    harness = MeteredMachine()
    for start in (0, 1_000):
        harness.execute(encode_puts([(b"%4000d" % number, b"") for number in range(start, start + 1_000)]))
    assert harness.is_too_costly(encode_delete_range(b"", None))
    page = harness.execute(encode_delete_range(b"", None, DELETE_PAGE_KEYS))
    assert page == DeleteResult(DELETE_PAGE_KEYS // 2, harness.machine.store.revision, more=True)


@pytest.mark.parametrize(
    ("own", "of_etcd"),
    [
        (encode_put(b"k000001", b"v" * 3_000), etcd.EtcdPut(b"k000001", b"v" * 3_000)),
        (encode_delete(b"k000001"), etcd.EtcdDelete(b"k000001", b"k000001\0")),
        (encode_delete_range(b"k", b"l"), etcd.EtcdDelete(b"k", b"l")),
        (encode_range(b"k", b"l", 1_000), etcd.EtcdRange(b"k", b"l")),
    ],
    ids=["put", "delete", "delete a range", "read a range"],
)
def test_etcd_operations_cost_within_ten_percent_of_native_equivalents(
    own: bytes, of_etcd: etcd.EtcdOperation
) -> None:
    steps = []
    for txn in (encode_txn([], [own], []), encode(EtcdEnvelope(etcd.EtcdTxn([], [of_etcd], [])))):
        harness = MeteredMachine()
        fill(harness, 500)
        assert isinstance(harness.execute(txn), TxnResult)
        steps.append(harness.work - OPERATION_COST * (not steps))  # etcd's transaction itself is free
    assert steps[0] <= steps[1] <= 1.1 * steps[0]


def test_keys_per_lease_are_capped_so_expiry_fits_work_budget() -> None:
    harness = MeteredMachine()
    granted = harness.execute(encode_grant(1_000, 7))
    assert isinstance(granted, LeaseResult)
    for start in range(0, max_keys_per_lease(SHORT_COMMAND_COST), 250):
        puts = [encode_put(b"k%06d" % number, b"", lease=7) for number in range(start, start + 250)]
        assert isinstance(harness.execute(encode_txn([], puts, [])), TxnResult)
    assert isinstance(harness.execute(encode_put(b"k000000", b"again", lease=7)), PutResult)
    assert harness.is_too_costly(encode_put(b"one more", b"", lease=7))
    assert isinstance(harness.execute(encode_put(b"one more", b"")), PutResult)
    harness.time_ms = 1_000
    harness.execute(encode_tick())
    assert len(harness.machine.store) == 1
    assert harness.work <= SHORT_COMMAND_COST


@pytest.mark.slow
@pytest.mark.parametrize("time_ms", [0, 1_000], ids=["revocation", "expiry"])
def test_lease_keys_are_deleted_in_single_revision_even_over_work_budget(time_ms: int) -> None:
    harness = StateMachineHarness()
    harness.execute(encode_grant(1_000, 7))
    harness.execute(encode_txn([], [encode_put(b"%d" % number, b"", lease=7) for number in range(5_000)], []))
    harness.time_ms = time_ms
    harness.machine.work_limit = SHORT_COMMAND_COST
    store = harness.machine.store
    assert (store.revision, len(store)) == (1, 5_000)
    harness.execute(encode_revoke(7))
    assert (store.revision, len(store), harness.machine.leases.get(7)) == (2, 0, None)


@pytest.mark.slow
@pytest.mark.parametrize(("level", "is_renewable"), [(2, True), (3, False)])
def test_mass_lease_expiry_is_spread_over_entries_within_work_budget(level: int, is_renewable: bool) -> None:
    harness = MeteredMachine()
    harness.machine.feature_level = level
    leases = 10_000
    for start in range(0, leases, 200):
        puts = [encode_put(b"%d" % number, b"", ttl_ms=1_000) for number in range(start, start + 200)]
        assert isinstance(harness.execute(encode_batch_command(puts)), BatchResult)
    harness.time_ms = 1_000
    left = [leases]
    while left[-1]:
        assert harness.machine.next_expiry_ms <= harness.time_ms, "somebody must go on"
        harness.execute(encode_tick())
        assert harness.work <= SHORT_COMMAND_COST
        left.append(len(harness.machine.leases))
        assert left[-1] == len(harness.machine.store) < left[-2]
        if len(left) == 2:  # only at the old level can an overdue key still be renewed
            assert isinstance(harness.execute(encode_keep_alive(leases)), LeaseResult) == is_renewable
            harness.machine = copy_via_snapshot(harness.machine)
            harness.time_ms += 999
        if left[-1] == 1:
            break
    assert len(left) > 5
    assert (harness.machine.leases.get(leases) is not None) == is_renewable


def apply_all(machine: KvMachine, commands: list[bytes], seq: int) -> list[object]:
    applied = machine.apply(0, machine.encode_batch(BatchId("n2", 1, seq, seq), commands))
    assert applied is not None
    assert applied.results is not None
    assert applied.total_cost_steps < 2 * SHORT_COMMAND_COST
    return list(applied.results)


def test_batch_postpones_all_but_one_expensive_command_but_not_plain_puts(
    large: MeteredMachine,
) -> None:
    expensive_txn = encode_txn(
        [Compare(b"k", CompareTarget.VERSION, CompareOperator.GREATER, 0, b"k02")], [], []
    )
    commands = [encode_put(b"same", b""), *[expensive_txn] * 5, encode_put(b"same", b"")]
    rounds = 0
    while commands:
        results = apply_all(large.machine, commands, rounds := rounds + 1)
        assert len(results) == len(commands)
        assert not isinstance(results[0], PostponedResult), "there is always progress"
        assert not isinstance(results[-1], PostponedResult) or rounds > 1, "plain puts never wait"
        commands = [encode(result.command) for result in results if isinstance(result, PostponedResult)]
    assert rounds == 5


def test_batch_is_applied_with_work_limit_it_was_encoded_with(large: MeteredMachine) -> None:
    """Nodes of a release with different limits must reach the same result."""
    ten = encode_txn([Compare(b"k", CompareTarget.VERSION, CompareOperator.GREATER, 0, b"k00001")], [], [])
    data = [large.machine.encode_batch(BatchId("n3", 1, 1, 1), [ten])]
    large.machine.work_limit = 20
    data.append(large.machine.encode_batch(BatchId("n3", 1, 2, 2), [ten]))
    large.machine.work_limit = SHORT_COMMAND_COST
    results = [applied.results for batch in data if (applied := large.machine.apply(0, batch))]
    assert [type(batch_results[0]) for batch_results in results if batch_results] == [
        TxnResult,
        RejectedResult,
    ]


def test_cost_of_leased_puts_in_txn_matches_pinned_value() -> None:
    """Other releases apply the same entries, so changing a cost needs a new feature level."""
    harness = MeteredMachine()
    harness.execute(encode_grant(1_000, 7))
    puts = [encode_put(b"%d" % number, bytes(2_048), lease=7) for number in range(500)]
    assert isinstance(harness.execute(encode_txn([], puts[:200], [])), TxnResult)
    assert harness.work == 6_008
    assert harness.is_too_costly(encode_txn([], puts, []))


def test_smallest_budget_allows_deleting_1300_keys_but_not_2000() -> None:
    harness = MeteredMachine()
    fill(harness, 2_000)
    assert harness.is_too_costly(encode_delete_range(b"k", b"l"))
    assert harness.execute(encode_delete_range(b"k", b"k001300")).deleted == 1_300


def test_paginated_range_delete_removes_fewer_keys_per_page_when_keys_have_leases() -> None:
    harness = MeteredMachine()
    for number in range(1_100):
        harness.execute(encode_put(b"k%06d" % number, b"", ttl_ms=1_000))
    assert harness.is_too_costly(encode_delete_range(b"k", b"k000570"))
    assert harness.execute(encode_delete_range(b"k", b"l", DELETE_PAGE_KEYS)).deleted == DELETE_PAGE_KEYS // 2
    assert harness.execute(encode_delete_range(b"k", b"k001059")).deleted == 559
    assert len(harness.machine.leases) == 1_100 - 1_059


def test_budget_exceeded_message_matches_pinned_text() -> None:
    """A stored result's size counts towards the idempotency key limit, also in the previous release."""
    harness = MeteredMachine()
    assert harness.execute(encode_txn([], [encode_get(b"a")] * 1_001, [])).detail == (
        "the operation needs more work than the limit of 8000 steps, which is enough to delete 1300 short "
        "keys (550 with leases or TTLs); more can be deleted in pages. It was not applied. Split it, use a "
        "batch if it needn't be atomic, or start the nodes with a larger --work-budget"
    )


@pytest.mark.slow
def test_compacted_history_is_freed_by_bounded_amount_per_applied_command() -> None:
    """Historical reads return the same result before and after the memory is freed."""
    harness = MeteredMachine()
    fill(harness, KEYS)
    for _ in range(3):
        harness.execute(encode_delete_range(b"k", b"l", DELETE_PAGE_KEYS))
    store = harness.machine.store
    history = harness.machine.store.history
    assert history is not None
    harness.execute(encode_put(b"k000000", b"again"))
    before = store.revision - 1
    harness.execute(encode_compact(before))
    assert store.get_at_revision(b"k000000", before) is None
    assert store.get_at_revision(b"k000001", before) is None
    while left := sum(map(len, history._blocks_to_free)):
        harness.execute(encode_tick())
        assert 0 < left - sum(map(len, history._blocks_to_free)) <= 8_192 < KEYS
    assert not history._last_deletions
    assert store.get_at_revision(b"k000000", before) is None
