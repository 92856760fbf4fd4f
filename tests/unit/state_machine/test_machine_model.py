"""Tests for ``KvMachine`` against a naive model, and for lease IDs, idempotency and compaction."""

from random import Random
from typing import Any

import pytest

from raftkv.errors import FatalNodeError
from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL
from raftkv.state_machine.commands.results import (
    CompactResult,
    DeleteResult,
    IncrementResult,
    LeaseResult,
    MalformedResult,
    PutResult,
    RejectedResult,
    RejectionCode,
    pack_result,
    unpack_result,
)
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store import history
from raftkv.state_machine.store.history import CompactedError
from raftkv.state_machine.store.lease import MAX_CLIENT_CHOSEN_ID, MAX_ID
from raftkv.state_machine.store.range_reader import RangeReader
from raftkv.state_machine.store.row import unpack_item
from tests.support.scale import scaled
from tests.support.state_machine.harness import StateMachineHarness, copy_via_snapshot, export_chunks
from tests.support.state_machine.model import StoreModel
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
    encode_level,
    encode_put,
    encode_revoke,
    encode_txn,
)

KEYS = [b"a", b"a/1", b"a/2", b"b", b"c/x", b"c/y"]


def apply_random_command(random: Random, harness: StateMachineHarness, model: StoreModel) -> None:  # noqa: PLR0915 - a case a command
    """Apply one random command to both the machine and the model."""
    key = random.choice(KEYS)
    now = model.revision + 1
    match random.randrange(10):
        case 0 | 1:
            value = random.randbytes(3)
            content_type = random.choice([None, "text/plain"])
            harness.execute(encode_put(key, value, content_type))
            model.apply_changes({key: model.build_row(model.rows, key, value, content_type, 0)})
        case 2:
            harness.execute(encode_delete(key))
            model.apply_changes({key: None} if key in model.rows else {})
        case 3:
            keys = [each for each in model.rows if b"a" <= each < b"b"]
            assert harness.execute(encode_delete_range(b"a", b"b")).deleted == len(keys)
            model.apply_changes(dict.fromkeys(keys))
        case 4:
            ttl_ms = random.choice([200, 1000])
            granted = harness.execute(encode_grant(ttl_ms))
            assert granted.lease == model.next_lease
            model.leases[model.next_lease] = (ttl_ms, harness.time_ms + ttl_ms, False)
            model.next_lease += 1
        case 5:
            lease = random.choice(list(model.leases) or [99])
            result = harness.execute(encode_put(key, b"leased", lease=lease))
            assert isinstance(result, PutResult) == (lease in model.leases)
            if lease in model.leases:
                model.apply_changes({key: model.build_row(model.rows, key, b"leased", None, lease)})
        case 6:
            result = harness.execute(encode_put(key, b"mortal", ttl_ms=300))
            assert result.lease == model.next_lease
            model.leases[model.next_lease] = (300, harness.time_ms + 300, True)
            model.next_lease += 1
            model.apply_changes({key: model.build_row(model.rows, key, b"mortal", None, result.lease)})
        case 7:
            other = random.choice(KEYS)
            commands = [encode_put(key, b"one"), encode_delete(other), encode_put(key, b"two")]
            harness.execute(encode_txn([], commands, []))
            first = model.build_row(model.rows, key, b"one", None, 0)
            held = {**model.rows, key: first}
            gone = held.pop(other, None)
            last = model.build_row(held, key, b"two", None, 0)
            changes: dict[bytes, Any] = {key: last}
            if gone is not None and other != key:
                changes[other] = None
            model.apply_changes(changes)
        case 8:
            name = f"payment{random.randrange(20)}"
            harness.execute(encode_idempotent(name, b"print", encode_increment(b"n", 2)))
            if name not in model.idempotency_keys:
                model.idempotency_keys.add(name)
                counted = b"%d" % (2 * len(model.idempotency_keys))
                model.apply_changes({b"n": model.build_row(model.rows, b"n", counted, None, 0)})
        case _:
            lease = random.choice(list(model.leases) or [99])
            if random.random() < 0.5:
                harness.execute(encode_keep_alive(lease))
                if lease in model.leases:
                    ttl_ms, _, is_implicit = model.leases[lease]
                    model.leases[lease] = (ttl_ms, harness.time_ms + ttl_ms, is_implicit)
            else:
                harness.execute(encode_revoke(lease))
                if model.leases.pop(lease, None):
                    model.apply_changes({each: None for each, row in model.rows.items() if row[5] == lease})
    assert now in {model.revision, model.revision + 1}


def compare(machine: KvMachine, model: StoreModel, random: Random) -> None:
    store = machine.store
    assert store.revision == model.revision
    assert {key: _row(item) for key, item in store.read_page(b"", None, 100).items} == model.rows
    leases = machine.leases.iter_snapshot()
    assert {lease: (row.ttl_ms, row.expires_at_ms, row.is_implicit) for lease, row in leases} == model.leases
    assert store.history is not None
    oldest = store.history.compacted_revision
    after = random.randint(oldest, model.revision)
    changes = [
        (revision, key, old and _row(unpack_item(old)), new and _row(unpack_item(new)))
        for revision, key, old, new in store.history.changes_since(after)
    ]
    assert sorted(changes, key=lambda change: change[:2]) == model.list_events(after)
    everything = RangeReader(store, after, b"", None)
    part = RangeReader(store, after, b"a", b"b")
    assert everything.catch_up()
    assert part.catch_up()
    past = {key: _row(item) for key, item in everything.read_page(100).items}
    assert past == model.history[after]
    backwards = part.read_page(100, reverse=True).items
    assert [key for key, _ in backwards] == sorted((k for k in past if b"a" <= k < b"b"), reverse=True)
    for key in KEYS:
        item = store.get_at_revision(key, after)
        assert (item and _row(item)) == model.history[after].get(key)


def derived_state(machine: KvMachine) -> Any:
    """Return the state that a restore rebuilds instead of reading it from the snapshot."""
    store = machine.store
    history = machine.store.history
    assert history is not None
    while history._blocks_to_free:  # memory is freed incrementally
        history.free_compacted()
    return (
        (
            len(store),
            store.size_bytes,
            store.emptied_leases,
            len(machine.idempotency_keys),
            machine.idempotency_keys._bytes_by_user.total_usage,
        ),
        {lease: store.list_leased_keys(lease) for lease in dict(machine.leases.iter_snapshot())},
        (len(history), history.size_bytes, history.last_revision, history.checksum, history.time_ms),
        [
            history.find_compactable_revision(keep, before_ms)
            for keep in (0, 5, 50)
            for before_ms in (0, 100, 1 << 40)
        ],
        (history._last_deletions, history._earlier_deletions),
    )


def _row(item: Any) -> Any:
    return (item.value, item.create_revision, item.mod_revision, item.version, item.content_type, item.lease)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(12)))
def test_machine_matches_model_under_random_commands_and_snapshot_restores(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some seeds use tiny history blocks and a short history."""
    random = Random(seed)
    monkeypatch.setattr(history, "BLOCK_BYTES", random.choice([1, 400, 256 << 10]))
    monkeypatch.setattr(history, "MAX_CHANGES", random.choice([10, 100_000]))
    harness = StateMachineHarness()
    model = StoreModel()
    harness.machine.store.history.compact(0)  # type: ignore[union-attr]
    for _ in range(300):
        harness.time_ms += random.choice([0, 1, 50])
        model.expire_leases(harness.time_ms)
        apply_random_command(random, harness, model)
        if random.random() < 0.05:
            harness.execute(encode_compact(random.randint(0, model.revision)))
        if random.random() < 0.2:
            compare(harness.machine, model, random)
        if random.random() < 0.1:
            copy = copy_via_snapshot(harness.machine)
            assert export_chunks(copy) == export_chunks(harness.machine)
            assert derived_state(copy) == derived_state(harness.machine)
            assert copy.store.history.checksum_checkpoint in {
                None,
                harness.machine.store.history.checksum_checkpoint,
            }  # type: ignore[union-attr]
            harness.machine = copy
    # Replaying the log without snapshots gives the same state, byte for byte.
    replayed = KvMachine()
    for time_ms, data in harness.log:
        replayed.apply(time_ms, data)
    assert export_chunks(replayed) == export_chunks(harness.machine)
    assert replayed.checksum == harness.machine.checksum


def test_unsupported_feature_level_raises_fatal_node_error() -> None:
    harness = StateMachineHarness()
    with pytest.raises(FatalNodeError, match="features of a newer release") as raised:
        harness.execute(encode_level(FEATURE_LEVEL + 1))
    assert raised.value.exit_code == 78
    assert harness.machine.feature_level == FEATURE_LEVEL


def test_generated_lease_ids_continue_after_highest_client_chosen_id() -> None:
    harness = StateMachineHarness()
    assert [harness.execute(encode_grant(500, lease)).lease for lease in (0, 10, 5, 0, 0)] == [
        1,
        10,
        5,
        11,
        12,
    ]


def test_client_chosen_lease_id_above_limit_is_rejected_to_leave_range_for_generated_ids() -> None:
    harness = StateMachineHarness()
    assert isinstance(harness.execute(encode_grant(500, MAX_CLIENT_CHOSEN_ID + 1)), MalformedResult)
    assert harness.execute(encode_grant(500, MAX_CLIENT_CHOSEN_ID)).lease == MAX_CLIENT_CHOSEN_ID
    assert harness.execute(encode_grant(500)).lease == MAX_CLIENT_CHOSEN_ID + 1
    assert MAX_ID - MAX_CLIENT_CHOSEN_ID > 1 << 51


def test_unexpired_idempotency_key_replays_result_and_rejects_different_fingerprint() -> None:
    harness = StateMachineHarness()
    command = encode_batch_command([encode_increment(b"n", 2), encode_put(b"k", b"v")])
    first = harness.execute(encode_idempotent("payment", b"print", command))
    harness.machine = copy_via_snapshot(harness.machine)
    assert harness.execute(encode_idempotent("payment", b"print", command)) == first
    other = harness.execute(encode_idempotent("payment", b"other", command))
    assert isinstance(other, RejectedResult)
    assert other.reason is RejectionCode.IDEMPOTENCY_KEY_REUSED
    harness.time_ms += 3_600_000
    assert harness.execute(encode_idempotent("payment", b"other", command)).results[0] == IncrementResult(
        4, 3, 2
    )


def test_results_keep_value_and_type_through_pack_and_unpack() -> None:
    harness = StateMachineHarness()
    harness.execute(encode_put(b"k", b"v", "text/plain"))
    nested = encode_txn(
        [], [encode_get(b"k"), encode_get(b"none"), encode_txn([], [encode_delete(b"k")], [])], []
    )
    result = harness.execute(nested)
    assert result.results[2].results == (DeleteResult(1, 2),)
    for original in (result, RejectedResult(RejectionCode.COMPACTED, "gone", 7), LeaseResult(1, 2, 3)):
        assert unpack_result(pack_result(original)) == original
        assert type(unpack_result(pack_result(original))) is type(original)


def test_read_of_compacted_revision_and_compaction_of_future_revision_fail() -> None:
    harness = StateMachineHarness()
    for number in range(5):
        harness.execute(encode_put(b"k", b"%d" % number))
    assert harness.execute(encode_compact(3)) == CompactResult(3, 5)
    store = harness.machine.store
    item = store.get_at_revision(b"k", 3)
    assert item is not None
    assert item.value == b"2"
    with pytest.raises(CompactedError, match="before 3"):
        store.get_at_revision(b"k", 2)
    assert harness.execute(encode_compact(9)).reason is RejectionCode.FUTURE_REVISION
