"""Tests for etcd commands and imports. ``tests/system/etcd`` compares the results with real etcd."""

from random import Random
from typing import Any

import msgpack
import pytest

from raftkv.state_machine.commands.commands import BatchId, EtcdEnvelope, encode
from raftkv.state_machine.commands.etcd import (
    WILDCARD_IMPORT_ID,
    BeginImport,
    CompactImport,
    EtcdAlarm,
    EtcdCommand,
    EtcdDelete,
    EtcdGrant,
    EtcdImport,
    EtcdPut,
    EtcdRange,
    EtcdTxn,
    FinishImport,
    FollowImport,
    ImportChanges,
    ImportLeases,
    ImportPart,
    SortOrder,
    SortTarget,
)
from raftkv.state_machine.commands.operations import Compare, CompareOperator, CompareTarget
from raftkv.state_machine.commands.results import RejectedResult, RejectionCode
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.restore import convert_for_new_cluster
from raftkv.state_machine.store import history
from raftkv.state_machine.store.lease import MAX_CLIENT_CHOSEN_ID
from raftkv.state_machine.store.row import pack_row
from raftkv.state_machine.store.watch import WatchHub
from tests.support.state_machine.harness import StateMachineHarness, copy_via_snapshot, export_chunks
from tools.harness.encoded import (
    encode_delete_range,
    encode_grant,
    encode_increment,
    encode_put,
    encode_tick,
    encode_txn,
)

FUZZ_VALUES = [None, True, -1, 0, 1, 2, 1 << 63, -(1 << 63), 1.0, "a", b"", b"a", b"a" * 40, [], [[]], {}]


def encoded(command: EtcdCommand) -> bytes:
    return encode(EtcdEnvelope(command))


def next_import_part(harness: StateMachineHarness, content: ImportPart) -> EtcdImport:
    return EtcdImport(5, harness.machine.etcd.last_import.last_part_number + 1, content)


def change(revision: int, key: bytes, lease: int = 0) -> tuple[int, bytes, bytes]:
    return revision, key, pack_row(b"v", revision, revision, 1, None, lease)


def corrupt_randomly(random: Random, value: Any) -> Any:
    if random.random() < 0.03:
        return random.choice(FUZZ_VALUES)
    return [corrupt_randomly(random, element) for element in value] if isinstance(value, list) else value


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(20))
def test_restored_machine_matches_original_after_each_fuzzed_etcd_command(seed: int) -> None:
    random = Random(seed)
    harness = StateMachineHarness()
    harness.execute(encoded(next_import_part(harness, BeginImport())))
    for _ in range(150):
        key = random.choice([b"a", b"b"])
        lease = random.choice([0, -3, 1 << 62])
        now = harness.machine.store.revision
        put = EtcdPut(key, b"v", lease, with_previous=True)
        delete = EtcdDelete(key, None, with_previous=True)
        query = EtcdRange(b"a", None, 1, now - 1, SortOrder.DESCEND, SortTarget.MOD)
        parts = [
            ImportChanges([change(now + 1, key, lease), (now + 1, b"b", None)]),
            ImportLeases([(lease, 500)]),
        ] * 3
        parts += [CompactImport(now - 1), BeginImport(), FollowImport(), FinishImport()]
        is_absent = Compare(key, CompareTarget.VERSION, CompareOperator.EQUAL, 0)
        operations = [put, delete, EtcdTxn([is_absent], [delete, put, query], [query])]
        operations += [
            EtcdGrant(lease, 500),
            EtcdAlarm(1, 1, is_raised=True),
            *[next_import_part(harness, random.choice(parts))] * 5,
        ]
        copy = copy_via_snapshot(harness.machine)
        harness.time_ms = harness.time_ms + 20
        command = msgpack.unpackb(encoded(random.choice(operations)))
        result = harness.execute(msgpack.packb(corrupt_randomly(random, command)))
        assert copy.apply(*harness.log[-1]).results == [result]
        assert export_chunks(copy) == export_chunks(harness.machine)


def test_generated_lease_ids_skip_ids_granted_through_etcd_api() -> None:
    harness = StateMachineHarness()
    harness.execute(encoded(EtcdGrant(MAX_CLIENT_CHOSEN_ID + 1, 500)))
    harness.execute(encode_grant(500, MAX_CLIENT_CHOSEN_ID))
    assert harness.execute(encode_grant(500)).lease == MAX_CLIENT_CHOSEN_ID + 2


def test_started_import_rejects_put_in_same_batch_and_premature_finish() -> None:
    harness = StateMachineHarness()
    commands = [encoded(next_import_part(harness, BeginImport())), encode_put(b"k", b"")]
    applied = harness.machine.apply(0, harness.machine.encode_batch(BatchId("n2", 1, 1, 1), commands))
    assert applied.results[1].reason == RejectionCode.IMPORTING
    assert isinstance(
        harness.execute(encoded(EtcdImport(WILDCARD_IMPORT_ID, 1, FinishImport()))), RejectedResult
    )  # the import is incomplete


def test_import_parts_are_idempotent_and_lease_ttls_start_when_import_finishes() -> None:
    harness = StateMachineHarness()
    for content in (
        BeginImport(),
        ImportLeases([(-3, 2000)]),
        ImportChanges([change(2, b"a", -3)]),
        FollowImport(),
        FinishImport(),
    ):
        harness.time_ms += 10_000
        command = encoded(next_import_part(harness, content))
        assert harness.execute(command) == harness.execute(command)
    assert len(harness.machine.store.history) == 1
    for later_ms, keys in ((1999, 1), (1, 0)):
        harness.time_ms += later_ms
        harness.execute(encode_tick())
        assert len(harness.machine.store) == keys


def test_point_in_time_history_starts_at_revision_and_time_when_import_finishes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness = StateMachineHarness()
    monkeypatch.setattr(harness.machine, "wall_clock", lambda: harness.time_ms)
    for content in (BeginImport(), ImportChanges([change(7, b"a")]), FollowImport(), FinishImport()):
        harness.time_ms += 1000
        harness.execute(encoded(next_import_part(harness, content)))
    timeline = copy_via_snapshot(harness.machine).timeline
    assert (timeline.start_after_revision, timeline.history_start_ms) == (7, harness.time_ms)


def test_imported_history_may_exceed_change_limit_until_later_writes_trim_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(history, "MAX_CHANGES", 20)
    monkeypatch.setattr(history, "BLOCK_BYTES", 500)
    harness = StateMachineHarness()
    changes = [change(at, b"k") for at in range(2, 202)]
    for content in (BeginImport(), ImportChanges(changes), FollowImport(), FinishImport()):
        harness.execute(encoded(next_import_part(harness, content)))
    harness.machine = copy_via_snapshot(harness.machine)
    lengths = []
    for _ in range(300):
        harness.execute(encode_put(b"k", b""))
        lengths.append(len(harness.machine.store.history))
    assert (lengths[15], max(lengths) < 230, lengths[-1] < 30) == (216, True, True)
    restorer = KvMachine().create_restorer()
    for chunk in convert_for_new_cluster(export_chunks(harness.machine), harness.machine.store.revision + 10):
        restorer.feed(chunk)
    assert not restorer.finish().etcd.to_snapshot_values()


def test_watcher_gets_compacted_error_if_import_adds_change_to_already_delivered_revision() -> None:
    harness = StateMachineHarness()
    harness.execute(encoded(next_import_part(harness, BeginImport())))
    watcher = WatchHub(harness.machine.store, lambda wake: wake()).watch_range(b"a", None, None, lambda: None)
    harness.execute(encoded(next_import_part(harness, ImportChanges([change(2, b"a"), change(3, b"b")]))))
    assert [len(watcher.pull(until).changes) for until in (2, 2, 3)] == [1, 0, 1]
    harness.execute(encoded(next_import_part(harness, ImportChanges([change(3, b"c")]))))
    with pytest.raises(history.CompactedError):
        watcher.pull()


def test_txn_range_count_reflects_earlier_txn_writes_unless_revision_is_given() -> None:
    harness = StateMachineHarness()
    for key in (b"a", b"b", b"c"):
        harness.execute(encode_put(key, b""))
    past_revision = harness.machine.store.revision
    harness.execute(encode_put(b"gone again", b""))
    harness.execute(encoded(EtcdDelete(b"g", b"h")))
    ranges = [EtcdRange(b"a", b"z", revision=revision) for revision in (0, past_revision)]
    txn_result = harness.execute(encoded(EtcdTxn([], [EtcdDelete(b"a", b"c"), *ranges], [])))
    assert [result.count for result in txn_result.results] == [2, 1, 3]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "ttl_ms", "with_previous"),
    [(4_950, 0, False), (2_100, 1_000, False), (3_300, 0, True), (1_750, 1_000, True)],
)
def test_range_delete_work_budget_matches_documented_key_counts(
    keys: int, ttl_ms: int, with_previous: bool
) -> None:
    """Both the key counts and the work budget are scaled down by a factor of 100."""
    harness = StateMachineHarness()
    harness.machine.work_limit //= 100
    for number in range(keys + 100):
        harness.execute(encode_put(b"session/%05d" % number, b"", ttl_ms=ttl_ms))
    assert (
        harness.execute(encoded(EtcdDelete(b"s", b"t", with_previous))).reason
        == RejectionCode.WORK_BUDGET_EXCEEDED
    )
    assert harness.execute(encoded(EtcdDelete(b"session/00100", b"t", with_previous))).count == keys


def test_import_allows_only_account_writes_and_they_do_not_advance_revision() -> None:
    harness = StateMachineHarness()
    user = b"\0auth/user/ada"
    counter = b"\0auth/changes"
    harness.execute(encoded(next_import_part(harness, BeginImport())))
    harness.execute(encoded(next_import_part(harness, ImportChanges([change(2, b"a")]))))
    lagging = copy_via_snapshot(harness.machine)
    notified_items = []
    hub = WatchHub(lagging.store, lambda work: None)
    hub.set_key_subscription(counter, lambda: notified_items.append(lagging.store.get(user)))
    for value in (b"1", b"2", b"3"):
        assert harness.execute(
            encode_txn([], [encode_put(user, value), encode_increment(counter, 1)], [])
        ).succeeded
    for other in (encode_put(b"a", b""), encode_delete_range(user, b"b"), encode_put(user, b"", ttl_ms=500)):
        for then, otherwise in (([encode_put(user, b""), other], []), ([encode_put(user, b"")], [other])):
            assert harness.execute(encode_txn([], then, otherwise)).reason == RejectionCode.IMPORTING
    store = harness.machine.store
    assert (store.revision, len(store.history), store.get(counter).value) == (2, 1, b"3")
    restoring = lagging.create_restorer()  # installing a snapshot also notifies subscribers
    for chunk in export_chunks(harness.machine):
        restoring.feed(chunk)
    restoring.finish()
    hub.poll_changes()
    assert [item.value for item in notified_items] == [b"3"]
