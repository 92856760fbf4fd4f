"""Property tests that compare each command's footprint, and what follows from it, with what it does."""

from collections.abc import Iterator
from random import Random
from typing import Any, NamedTuple, get_args

import pytest

from raftkv.database.result_sizes import estimate_result_bytes
from raftkv.database.ttl_leases import TtlLeaseCounter
from raftkv.database.types import Quota
from raftkv.protocol.quota import count_row_bytes
from raftkv.state_machine.commands import commands, etcd, results
from raftkv.state_machine.commands import operations as ops
from raftkv.state_machine.commands.base import KeyOperation, KeySpan
from raftkv.state_machine.commands.commands import BatchCommand, EtcdEnvelope, RequestCommand, encode
from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL
from raftkv.state_machine.commands.footprint import Footprint
from raftkv.state_machine.commands.nesting import LeafCommand, count_added_bytes, iter_leaves
from raftkv.state_machine.store.row import Item, unpack_item
from tests.support.state_machine.harness import StateMachineHarness

KEYS = [b"a", b"b", b"q/1", b"q/2", b"q/3", b"z"]
RANGES: list[tuple[bytes, bytes | None]] = [(b"a", b"a\0"), (b"a", b"q"), (b"q/", b"q0"), (b"q/2", None)]
LEASES = [7, 8]
TTL_MS = 60_000
# These copy keys in bulk, and their senders check the quota for them.
BULK_COMMANDS = {etcd.EtcdImport, commands.ShardingCommand}


def draw_operations(random: Random) -> list[ops.Operation]:
    key, lease = random.choice(KEYS), random.choice(LEASES)
    value = random.choice([b"", b"1", b"-12345", b"v" * 300])
    content_type = random.choice([None, "text/plain"])
    ttl_ms = random.choice([0, TTL_MS])
    start, end = random.choice(RANGES)
    return [
        ops.Put(key, value, content_type, ttl_ms=ttl_ms),
        ops.Put(key, value, content_type, lease=random.choice([0, lease])),
        ops.PutKeepingTtl(key, value, content_type),
        ops.PutWithRemainingTtl(key, value, content_type, ttl_ms=TTL_MS, remaining_ms=TTL_MS // 2),
        ops.Touch(key, ttl_ms),
        ops.Delete(key),
        ops.Get(key),
        ops.GetRange(start, end, random.randint(1, 3), reverse=random.random() < 0.5),
        ops.DeleteRange(start, end, random.choice([0, 1, 1, 1])),
        ops.Increment(key, random.choice([1, -ops.MAX_INT64])),
        ops.BoundedIncrement(key, 1, ttl_ms=ttl_ms),
        ops.Claim(b"q/", b"q0", lease, random.choice([b"", b"worker"])),
        ops.Claim(b"q/", b"q0"),
    ]


def draw_etcd_operations(random: Random) -> list[etcd.EtcdOperation]:
    start, end = random.choice(RANGES)
    flag = random.random() < 0.5
    value, lease = random.choice([None, b"2", b"e" * 200]), random.choice([None, 0, *LEASES])
    return [
        etcd.EtcdPut(random.choice(KEYS), value, lease, with_previous=flag),
        etcd.EtcdDelete(start, start + b"\0" if random.random() < 0.7 else end, with_previous=flag),
        etcd.EtcdRange(start, end, random.randint(0, 2), count_only=flag),
    ]


def draw_leaves(random: Random) -> list[Any]:
    """Draw one of each command that contains no others, ready to be applied."""
    lease = random.choice(LEASES)
    etcd_commands: list[etcd.EtcdCommand] = [
        *draw_etcd_operations(random),
        etcd.EtcdStart(),
        etcd.EtcdGrant(lease, TTL_MS),
        etcd.EtcdAlarm(1, 1, is_raised=False),
        etcd.EtcdLogin(b"token", "ada", b"password"),
    ]
    return [
        *draw_operations(random),
        *map(EtcdEnvelope, etcd_commands),
        commands.GrantLease(lease, TTL_MS),
        commands.KeepAlive(lease),
        commands.RevokeLease(lease),
        commands.Compact(1),
        commands.TrimHistory(1),
        commands.PurgeKeyHistory(random.choice(KEYS)),
        commands.ErasePrefix("nobody/", may_finish=True),
        commands.Tick(),
        commands.CountOutage(0, 0, 0),
        commands.SetWallOffset(1),
        commands.ExpireKeys([lease]),
        commands.CustomCommand(b""),
        commands.RaiseFeatureLevel(FEATURE_LEVEL),
    ]


def draw_txn(random: Random, *, is_etcd: bool) -> Any:
    def draw_branch() -> list[Any]:
        draw = draw_etcd_operations if is_etcd else draw_operations
        return [
            draw_txn(random, is_etcd=is_etcd) if random.random() < 0.08 else random.choice(draw(random))
            for _ in range(random.randint(0, 3))
        ]

    exists = ops.Compare(random.choice(KEYS), ops.CompareTarget.EXISTS, ops.CompareOperator.EQUAL, 1)
    return (etcd.EtcdTxn if is_etcd else ops.Txn)([exists], draw_branch(), draw_branch())


class Outcome(NamedTuple):
    """What a command has really done."""

    before: dict[bytes, Item]
    after: dict[bytes, Item]
    new_leases: set[int]
    result: Any

    @property
    def changed_keys(self) -> set[bytes]:
        return {key for key in self.before | self.after if self.before.get(key) != self.after.get(key)}


def apply(harness: StateMachineHarness, command: commands.Command) -> Outcome:
    def read_state() -> tuple[dict[bytes, Item], set[int]]:
        items = {key: unpack_item(row) for key, row in harness.machine.store.iter_rows(b"", None)}
        return items, {lease_id for lease_id, _ in harness.machine.leases.iter_snapshot()}

    before, old_leases = read_state()
    result = harness.execute(encode(command))
    after, leases = read_state()
    return Outcome(before, after, leases - old_leases, result)


def list_returned_items(result: Any, footprint: Footprint) -> list[tuple[bytes, Item]]:
    match result:
        case results.GetResult(item=Item() as item):
            return [(footprint.key, item)]
        case results.RangeResult() | results.EtcdResult():
            return list(result.items)
        case results.ClaimResult(claimed=(key, item)) if item.value:
            return [(key, item)]
    return []


def contains(span: KeySpan, key: bytes) -> bool:
    return not span.lease and span.start <= key and (span.end is None or key < span.end)


def check_keys(leaf: LeafCommand, outcome: Outcome) -> None:
    footprint = leaf.footprint
    spans = list(leaf.spans()) if isinstance(leaf, KeyOperation) else []
    for key in outcome.changed_keys:
        is_revoked = isinstance(leaf, commands.RevokeLease) and outcome.before[key].lease == leaf.lease
        assert is_revoked or any(span.writes and contains(span, key) for span in spans)
    returned_keys = [key for key, _ in list_returned_items(outcome.result, footprint)]
    for key in returned_keys:
        assert footprint.returns_values
        assert any(span.reads and contains(span, key) for span in spans)
    if isinstance(outcome.result, results.IncrementResult):
        assert footprint.reads
    if (key_range := footprint.key_range) is not None and not isinstance(leaf, ops.Claim):
        keys = sorted((key for key in outcome.before if contains(spans[0], key)), reverse=key_range.reverse)
        assert outcome.changed_keys.union(returned_keys) <= set(keys[: key_range.limit or None])


def check_bytes(footprint: Footprint, outcome: Outcome) -> None:
    key = footprint.key
    old, new = outcome.before.get(key), outcome.after.get(key)
    if new is None or new == old:
        return
    assert old is not None or footprint.value is not None
    if footprint.frees_value:
        assert new.value == footprint.value
    max_bytes = (
        count_row_bytes(key, footprint.value or b"", footprint.content_type) + footprint.computed_bytes
    )
    if old is not None and not footprint.frees_value:
        max_bytes += len(old.value) + len(old.content_type or "")
    assert count_row_bytes(key, new.value, new.content_type) <= max_bytes


def check_leases(leaf: LeafCommand, outcome: Outcome) -> None:
    footprint = leaf.footprint
    new_key_leases = outcome.new_leases & {item.lease for item in outcome.after.values()}
    assert footprint.grants_lease or outcome.new_leases == new_key_leases
    assert footprint.sets_ttl or not new_key_leases
    for key in outcome.changed_keys & outcome.after.keys():
        old_lease = outcome.before[key].lease if key in outcome.before else 0
        lease = outcome.after[key].lease
        if isinstance(leaf, ops.Claim):
            # A handover uses the lease of a waiting worker.
            assert not leaf.lease or lease in (old_lease, footprint.lease)
        elif footprint.sets_ttl and (footprint.frees_value or not old_lease):
            assert lease in outcome.new_leases
        elif footprint.keeps_lease or not (footprint.frees_value or isinstance(leaf, etcd.EtcdPut)):
            assert lease == old_lease
        else:
            assert lease == footprint.lease


def iter_subclasses(cls: type) -> Iterator[type]:
    yield cls
    subclasses: list[type] = cls.__subclasses__()
    for subclass in subclasses:
        yield from iter_subclasses(subclass)


def test_every_command_is_drawn() -> None:
    drawn = {type(leaf) for command in draw_leaves(Random(0)) for leaf in iter_leaves(command)}
    described = {subclass for cls in get_args(LeafCommand) for subclass in iter_subclasses(cls)}
    # Transactions have the comparisons.
    assert described - drawn == BULK_COMMANDS | {ops.Compare}


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 4))])
def test_command_stays_within_its_footprint(seed: int) -> None:
    random, harness = Random(seed), StateMachineHarness()
    for _ in range(1000):
        command = random.choice(draw_leaves(random) if random.random() < 0.6 else draw_operations(random))
        (leaf,) = iter_leaves(command)
        outcome = apply(harness, command)
        check_keys(leaf, outcome)
        check_bytes(leaf.footprint, outcome)
        check_leases(leaf, outcome)


@pytest.mark.slow
def test_estimates_of_new_ttls_and_of_the_result_agree_with_the_outcome() -> None:
    random, harness = Random(0), StateMachineHarness()
    machine = harness.machine
    for _ in range(1500):
        command = random.choice(draw_leaves(random) if random.random() < 0.4 else draw_operations(random))
        (leaf,) = iter_leaves(command)
        ttl_count = TtlLeaseCounter(machine, Quota()).count_new_ttl_leases(command)
        result_bytes = estimate_result_bytes(machine.store, command, None)
        old_ttl_count = machine.leases.key_ttl_count
        outcome = apply(harness, command)
        if not isinstance(outcome.result, results.RejectedResult):
            assert ttl_count == max(0, machine.leases.key_ttl_count - old_ttl_count), command
        items = list_returned_items(outcome.result, leaf.footprint)
        assert result_bytes >= sum(len(item.value) for _, item in items), command


def test_transactions_and_batches_stay_within_the_footprints_of_their_operations() -> None:
    random, harness = Random(0), StateMachineHarness()
    for lease in LEASES:
        apply(harness, commands.GrantLease(lease, TTL_MS))
    for _ in range(300):
        txn = draw_txn(random, is_etcd=False)
        choices: list[RequestCommand] = [
            txn,
            BatchCommand([txn, random.choice(draw_operations(random))]),
            EtcdEnvelope(draw_txn(random, is_etcd=True)),
        ]
        command = random.choice(choices)
        wrapped = commands.UserCommand("ada", command)
        leaves = list(iter_leaves(wrapped))
        assert sorted(map(id, leaves)) == sorted(
            id(part) for part in command.walk() if hasattr(part, "footprint")
        )

        outcome = apply(harness, wrapped)
        for key in outcome.changed_keys:
            assert any(span.writes and contains(span, key) for span in command.spans()), command
        created_keys = (outcome.after.keys() - outcome.before.keys()) & set(KEYS)
        created_bytes = sum(len(key) + len(outcome.after[key].value) for key in created_keys)
        assert created_bytes <= count_added_bytes(command) + sum(
            leaf.footprint.computed_bytes for leaf in leaves
        )
