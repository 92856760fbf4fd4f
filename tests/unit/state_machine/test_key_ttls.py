"""Tests for the leases of keys with a TTL: their limit, and the order in which leases expire."""

import pytest

from raftkv.errors import UpgradeUnfinished
from raftkv.state_machine.commands.commands import ShardingCommand, encode
from raftkv.state_machine.commands.results import LeaseResult, PutResult, RejectedResult
from raftkv.state_machine.commands.steps import ImportShardChunk
from raftkv.state_machine.engine import txn
from raftkv.state_machine.store.lease import Lease, LeaseKind
from raftkv.state_machine.store.locks import LOCK
from tests.support.state_machine.harness import StateMachineHarness, copy_via_snapshot
from tools.harness.encoded import encode_batch_command, encode_grant, encode_level, encode_put, encode_tick

KEYS = [b"login/%04d" % number for number in range(1_000)]
LOCK_ENTRY = LOCK + b"name\0entry"


def put_expiring_keys(harness: StateMachineHarness) -> None:
    harness.execute(encode_batch_command([encode_put(key, b"", ttl_ms=1_000) for key in KEYS]))


def list_keys(harness: StateMachineHarness) -> list[bytes]:
    return [key for key, _ in harness.machine.store.iter_rows(b"", None)]


@pytest.mark.mostly_slow
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("has_granted_lease", [False, True])
@pytest.mark.parametrize(("level", "expired_key_count"), [(1, 91), (2, 248)])
def test_lock_expires_before_overdue_keys_from_level_2(
    level: int, expired_key_count: int, *, has_granted_lease: bool, restarts: bool
) -> None:
    harness = StateMachineHarness(level=level)
    put_expiring_keys(harness)
    if has_granted_lease:
        harness.execute(encode_put(LOCK_ENTRY, b"", lease=harness.execute(encode_grant(2_000)).lease))
    else:
        harness.execute(encode_put(LOCK_ENTRY, b"", ttl_ms=2_000))
    living_lease = harness.execute(encode_grant(2_001)).lease
    if restarts:
        harness.machine = copy_via_snapshot(harness.machine)
    revision = harness.machine.store.revision

    harness.time_ms = 2_000
    assert isinstance(harness.execute(encode_put(b"new", b"", ttl_ms=1_000)), PutResult)
    locks = [LOCK_ENTRY] if level == 1 else []
    assert list_keys(harness) == [*locks, *KEYS[expired_key_count:], b"new"]

    while harness.machine.next_expiry_ms <= harness.time_ms:
        harness.execute(encode_tick())
    assert list_keys(harness) == [b"new"]
    assert harness.machine.store.revision == revision + len(KEYS) + 2, "one revision for each key"
    assert harness.machine.leases.get(living_lease) is not None
    assert len(harness.machine.leases) == 2


def test_keys_that_share_the_lease_of_a_key_expire_with_it_in_one_revision() -> None:
    harness = StateMachineHarness()
    leases = [harness.execute(encode_put(key, b"", ttl_ms=1_000)).lease for key in (b"a", b"b", b"c")]
    harness.execute(encode_put(b"d", b"", lease=leases[1]))
    revision = harness.machine.store.revision
    harness.time_ms = 1_000
    harness.execute(encode_tick())
    deletions = [(at - revision, key) for at, key, _, _ in harness.machine.store.changes_since(revision)]
    assert deletions == [(1, b"a"), (2, b"b"), (2, b"d"), (3, b"c")]
    assert len(harness.machine.leases) == 0


def test_keys_count_towards_the_lease_limit_only_until_level_2(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(txn, "MAX_LEASES", 2)
    harness = StateMachineHarness(level=1)
    results = [harness.execute(encode_put(key, b"", ttl_ms=1_000)) for key in KEYS[:3]]
    assert list(map(type, results)) == [PutResult, PutResult, RejectedResult]

    harness.execute(encode_level(2))
    put_expiring_keys(harness)
    harness.machine = copy_via_snapshot(harness.machine)
    assert list_keys(harness) == KEYS
    assert isinstance(harness.execute(encode_grant(1_000)), LeaseResult)
    assert isinstance(harness.execute(encode_put(LOCK_ENTRY, b"", ttl_ms=1_000)), PutResult)
    assert isinstance(harness.execute(encode_grant(1_000)), RejectedResult)


def test_group_at_level_1_imports_no_key_ttl() -> None:
    def encode_import(kind: LeaseKind) -> bytes:
        metadata = Lease(1_000, 1_000, kind).packed_metadata
        return encode(ShardingCommand("home", ImportShardChunk(0, 1, 1, 1, [], [(256, 1, 1, metadata)])))

    StateMachineHarness(level=2).machine.check_command_supported(encode_import(LeaseKind.KEY_TTL))
    machine = StateMachineHarness(level=1).machine
    machine.check_command_supported(encode_import(LeaseKind.OTHER_TTL))
    with pytest.raises(UpgradeUnfinished):
        machine.check_command_supported(encode_import(LeaseKind.KEY_TTL))
