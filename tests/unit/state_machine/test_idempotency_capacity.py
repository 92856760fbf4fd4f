"""Tests for the capacity of the table of user-supplied idempotency keys, and for its storage."""

from math import inf
from random import Random

import pytest

from raftkv.server.warnings import build_idempotency_warning
from raftkv.state_machine.commands.commands import (
    IdempotentCommandWithCapacity,
    KeepAlive,
    UserCommand,
    encode,
    peek_command_tag,
)
from raftkv.state_machine.commands.feature_levels import IDEMPOTENCY_CAPACITY_LEVEL, OLDEST_LEVEL
from raftkv.state_machine.commands.operations import Put
from raftkv.state_machine.commands.results import PutResult
from raftkv.state_machine.idempotency import result_log
from raftkv.state_machine.idempotency.keys import MAX_BYTES, RETENTION_MS, compute_capacity_bytes
from raftkv.state_machine.idempotency.result_log import ResultLog
from raftkv.state_machine.idempotency.stored_result import StoredResult
from tests.support.state_machine.harness import StateMachineHarness
from tools.harness.encoded import encode_tick

CAPACITY_BYTES = 50_000


def write(
    harness: StateMachineHarness, key: str, user: str = "", capacity_bytes: int = CAPACITY_BYTES
) -> bool:
    command = IdempotentCommandWithCapacity(key, bytes(16), Put(b"k", b"v"), capacity_bytes)
    return isinstance(harness.execute(encode(UserCommand(user, command) if user else command)), PutResult)


@pytest.mark.parametrize(
    ("quota_bytes", "level", "expected"),
    [
        (8 << 30, IDEMPOTENCY_CAPACITY_LEVEL, 1 << 30),
        (1 << 20, IDEMPOTENCY_CAPACITY_LEVEL, MAX_BYTES),
        (inf, IDEMPOTENCY_CAPACITY_LEVEL, MAX_BYTES),
        (8 << 30, OLDEST_LEVEL, MAX_BYTES),
    ],
)
def test_capacity_is_eighth_of_quota_after_upgrade(quota_bytes: float, level: int, expected: int) -> None:
    assert compute_capacity_bytes(quota_bytes, level) == expected


@pytest.mark.parametrize(("user", "share"), [("", 1), ("shop", 0.5)])
def test_warning_precedes_rejection_and_ends_when_keys_expire(user: str, share: float) -> None:
    harness = StateMachineHarness()
    table = harness.machine.idempotency_keys

    def is_warning(time_ms: int = 0) -> bool:
        return bool(
            build_idempotency_warning(table.estimate_fill_ratio(CAPACITY_BYTES, time_ms), CAPACITY_BYTES)
        )

    while write(harness, f"key {len(table)}", user):
        assert is_warning() == (table.size_bytes >= 0.9 * share * CAPACITY_BYTES)
    assert table.size_bytes == pytest.approx(share * CAPACITY_BYTES, abs=300)
    assert is_warning(RETENTION_MS - 1)
    assert not is_warning(RETENTION_MS)

    assert write(harness, "key 0", user), "a retry needs no space"
    assert isinstance(harness.execute(encode(Put(b"k", b"v"))), PutResult)
    assert write(harness, "through a node with a larger quota", user, 2 * CAPACITY_BYTES)

    harness.time_ms = RETENTION_MS
    harness.execute(encode_tick())
    assert (len(table), table.size_bytes) == (0, 0)


def test_tag_of_wrapped_command_is_found() -> None:
    command = UserCommand("shop", IdempotentCommandWithCapacity("key", b"", KeepAlive(1), CAPACITY_BYTES))
    assert peek_command_tag(encode(command)) == KeepAlive.__struct_config__.tag


def test_result_log_acts_like_dict_and_its_snapshots_do_not_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(result_log, "_BLOCK_RESULTS", 3)
    random = Random(1)
    log = ResultLog()
    model: dict[str, StoredResult] = {}
    snapshots = []
    for step in range(2_000):
        key = str(random.randrange(20))
        if key in model and random.random() < 0.5:
            assert log.pop(key) == model.pop(key)
        else:
            model[key] = StoredResult(step, b"", b"")
            log.put(key, model[key])
            pairs = list(model.items())
            assert list(log.iter_after(key)) == pairs[list(model).index(key) + 1 :]
            assert log.get_first() == (pairs[0][0], pairs[0][1].time_ms)
        assert (len(log), key in log, log.get(key)) == (len(model), key in model, model.get(key))
        if step % 7 == 0:
            snapshots.append((log.iter_snapshot(), list(model.items())))
    assert all(list(snapshot) == expected for snapshot, expected in snapshots)
