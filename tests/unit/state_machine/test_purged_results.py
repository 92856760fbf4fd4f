"""Tests that a purge removes a key's values from the results that are stored for retries."""

import pytest

from raftkv.protocol.numbered_keys import format_sequenced_key
from raftkv.state_machine.commands.commands import BatchCommand, PurgeKeyHistory, RequestCommand, encode
from raftkv.state_machine.commands.feature_levels import OLDEST_LEVEL, PURGED_RESULTS_LEVEL
from raftkv.state_machine.commands.operations import (
    Claim,
    Compare,
    CompareOperator,
    CompareTarget,
    Get,
    GetRange,
    Increment,
    Operation,
    Put,
    Touch,
    Txn,
)
from raftkv.state_machine.commands.results import BatchResult, GetResult, TxnResult
from raftkv.state_machine.idempotency.numbered_keys import make_idempotent
from raftkv.state_machine.idempotency.revealed_keys import hash_key
from raftkv.state_machine.idempotency.stored_result import FINGERPRINT_BYTES, StoredResult
from raftkv.state_machine.store.row import Item
from tests.support.state_machine.harness import StateMachineHarness, copy_via_snapshot, export_chunks
from tools.harness.encoded import encode_grant, encode_level

FINGERPRINT = bytes(FINGERPRINT_BYTES)
SECRET = b"hunter2"
KEYS = pytest.mark.parametrize(
    "key", ["random", format_sequenced_key("0" * 32, 1, 1)], ids=["random", "numbered"]
)
NEVER = Compare(b"missing", CompareTarget.EXISTS, CompareOperator.EQUAL, 1)
READS: dict[str, Operation] = {
    "get": Get(b"secret"),
    "touch": Touch(b"secret", ttl_ms=60_000),
    "range": GetRange(b"s", b"t", 10),
    "claim": Claim(b"s", b"t", lease=1),
    "else": Txn([NEVER], [Get(b"other")], [Get(b"missing"), Get(b"secret")]),
}


def make_harness(level: int = PURGED_RESULTS_LEVEL) -> StateMachineHarness:
    harness = StateMachineHarness(level)
    harness.execute(encode_grant(60_000))
    harness.execute_batch([encode(Put(b"secret", SECRET)), encode(Put(b"other", b"public"))])
    return harness


def once(key: str, command: RequestCommand) -> bytes:
    return encode(make_idempotent(key, FINGERPRINT, command))


def replace_and_purge(harness: StateMachineHarness) -> None:
    harness.execute_batch([encode(Put(b"secret", b"new")), encode(PurgeKeyHistory(b"secret"))])


@pytest.mark.mostly_slow
@KEYS
@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("is_batch", [False, True], ids=["txn", "batch"])
@pytest.mark.parametrize(
    "level", [OLDEST_LEVEL, PURGED_RESULTS_LEVEL], ids=["stored before upgrade", "after"]
)
def test_purge_removes_value_and_retry_is_not_applied_again(
    key: str, read: str, is_batch: bool, level: int
) -> None:
    harness = make_harness(level)
    operations = [READS[read], Increment(b"count", 1)]
    command = once(key, BatchCommand(operations) if is_batch else Txn([], operations, []))
    first = harness.execute(command)
    assert SECRET.decode() in repr(first)
    assert harness.execute(command) == first
    harness.execute(encode_level(PURGED_RESULTS_LEVEL))
    harness.machine = copy_via_snapshot(harness.machine)

    replace_and_purge(harness)

    assert SECRET not in b"".join(export_chunks(harness.machine))
    expected = BatchResult(None, first.revision) if is_batch else TxnResult(True, None, first.revision)
    assert harness.execute(command) == expected
    assert harness.execute(encode(Get(b"count"))).item.value == b"1"
    copy = copy_via_snapshot(harness.machine)
    assert copy.idempotency_keys.size_bytes == harness.machine.idempotency_keys.size_bytes
    assert vars(copy.client_sessions._bytes_by_user) == vars(harness.machine.client_sessions._bytes_by_user)


@KEYS
def test_purge_of_counter_removes_result_of_increment(key: str) -> None:
    harness = make_harness()
    command = once(key, Txn([], [Increment(b"count", 7)], []))
    revision = harness.execute(command).revision
    harness.execute(encode(PurgeKeyHistory(b"count")))
    assert harness.execute(command) == TxnResult(True, None, revision)


@KEYS
@pytest.mark.parametrize(
    "operation",
    [
        Get(b"other"),
        GetRange(b"o", b"p", 10),
        Increment(b"count", 1),
        Put(b"secret", SECRET),
        Txn([NEVER], [Get(b"secret")], [Get(b"other")]),
    ],
    ids=["get", "range", "increment", "put of the key", "read in the branch not taken"],
)
def test_purge_keeps_results_without_values_of_the_key(key: str, operation: Operation) -> None:
    harness = make_harness()
    command = once(key, Txn([], [operation], []))
    first = harness.execute(command)
    replace_and_purge(harness)
    assert harness.execute(command) == first


@KEYS
def test_purge_keeps_results_at_oldest_level_like_the_release_before(key: str) -> None:
    harness = make_harness(OLDEST_LEVEL)
    command = once(key, Txn([], [Get(b"secret")], []))
    first = harness.execute(command)
    replace_and_purge(harness)
    assert harness.execute(command) == first
    stored = harness.machine.get_stored_result("", key)
    assert stored is not None
    assert stored.result == stored.payload


@pytest.mark.parametrize("has_hashes", [True, False])
def test_batch_across_shards_reveals_keys_of_all_parts(has_hashes: bool) -> None:
    result = BatchResult((GetResult(Item(SECRET, 1, 1, 1, None, 0), 1),), 1)
    first = StoredResult.for_batch(0, FINGERPRINT, 1, result)
    if has_hashes:
        first = first.with_key_hashes(hash_key(b"a"))
    merged = first.merge(StoredResult.for_batch(0, FINGERPRINT, 2, result).with_key_hashes(hash_key(b"b")))
    assert merged.validate().decode_for_retry(1) == merged.decode_for_retry(2) == result
    assert [merged.may_reveal(key) for key in (b"a", b"b", b"c")] == [True, True, not has_hashes]
    purged = merged.without_values()
    assert [purged.decode_for_retry(shard) for shard in (1, 2, 3)] == [BatchResult(None, 1)] * 2 + [None]
