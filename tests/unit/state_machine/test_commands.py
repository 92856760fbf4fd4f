"""Tests for the encoding of commands and batches, which is stored in logs and must never change."""

import tracemalloc
from collections.abc import Callable
from typing import Any, get_args

import msgpack
import pytest

from raftkv.state_machine.commands.commands import (
    BatchId,
    Command,
    decode,
    decode_batch,
    encode,
    encode_batch,
)
from raftkv.state_machine.commands.etcd import EtcdCommand, ImportPart
from raftkv.state_machine.commands.operations import Condition, ConditionKind, Delete, Put
from raftkv.state_machine.commands.results import MalformedResult, Result, pack_result
from raftkv.state_machine.commands.steps import ShardingStep
from tools.harness.encoded import encode_delete, encode_put

GOLDEN = {
    "put": (Put(b"k", b"v"), "97 01 c4016b c40176 c0 c0 00 00"),
    "put with a content type": (
        Put(b"k", b"v", "text/plain"),
        "97 01 c4016b c40176 aa746578742f706c61696e c0 00 00",
    ),
    "put an empty value": (Put(b"\x00\xff", b""), "97 01 c40200ff c400 c0 c0 00 00"),
    "put with a lease": (Put(b"k", b"v", lease=7), "97 01 c4016b c40176 c0 c0 07 00"),
    "put if absent": (
        Put(b"k", b"v", None, Condition(ConditionKind.ABSENT)),
        "97 01 c4016b c40176 c0 92 03 90 00 00",
    ),
    "put if at a revision": (
        Put(b"k", b"v", None, Condition(ConditionKind.REVISION_IN, (0, 300))),
        "97 01 c4016b c40176 c0 92 02 92 00 cd012c 00 00",
    ),
    "delete": (Delete(b"k"), "93 02 c4016b c0"),
    "delete if it exists": (Delete(b"k", Condition(ConditionKind.EXISTS)), "93 02 c4016b 92 01 90"),
    "delete unless at a revision": (
        Delete(b"k", Condition(ConditionKind.REVISION_NOT_IN, (1 << 40,))),
        "93 02 c4016b 92 04 91 cf0000010000000000",
    ),
}


@pytest.mark.parametrize("name", GOLDEN)
def test_put_and_delete_encode_to_and_decode_from_golden_bytes(name: str) -> None:
    command, golden = GOLDEN[name]
    assert encode(command) == bytes.fromhex(golden)
    assert decode(bytes.fromhex(golden)) == command


def test_batches_encode_to_golden_bytes() -> None:
    commands = [encode(Delete(b"a")), encode(Put(b"b", b""))]
    assert encode_batch(BatchId("n1", 7, 300, 299), commands, 25_000) == bytes.fromhex(
        "97 03 a26e31 07 cd012c cd012b cd61a8 92 c406 93 02 c40161 c0 c40b 97 01 c40162 c400 c0 c0 00 00"
    )
    assert encode_batch(BatchId("n1", 1, 1, 1), [], 1) == bytes.fromhex("97 03 a26e31 01 01 01 01 90")


def test_persisted_condition_kind_values_are_unchanged() -> None:
    assert {kind.name: kind.value for kind in ConditionKind} == {
        "EXISTS": 1,
        "REVISION_IN": 2,
        "ABSENT": 3,
        "REVISION_NOT_IN": 4,
    }


@pytest.mark.parametrize(
    ("union", "tags"),
    [
        (
            Command,
            "Put=1 Delete=2 RaiseFeatureLevel=3 Tick=4 Get=5 GetRange=6 DeleteRange=7 Increment=8 Txn=9 "
            "BatchCommand=10 IdempotentCommand=11 GrantLease=12 KeepAlive=13 RevokeLease=14 Compact=15 "
            "SequencedCommand=16 ShardingCommand=17 EtcdEnvelope=18 UserCommand=19 Claim=20 TrimHistory=21 "
            "PurgeKeyHistory=22 IdempotentCommandWithCapacity=45 ErasePrefix=55 CustomCommand=64",
        ),
        (
            EtcdCommand,
            "EtcdPut=1 EtcdDelete=2 EtcdRange=3 EtcdTxn=4 EtcdStart=5 EtcdGrant=6 EtcdAlarm=7 EtcdLogin=8 "
            "EtcdImport=9",
        ),
        (
            ImportPart,
            "BeginImport=1 ImportLeases=2 ImportChanges=3 CompactImport=4 FollowImport=5 FinishImport=6",
        ),
        (
            ShardingStep,
            "BeginSharding=1 JoinStore=2 PrepareShard=3 ImportShardChunk=4 FreezeShard=5 ActivateShard=6 "
            "AbortMove=7 UnfreezeShard=8 DropShard=9 SweepShard=10 ConfirmGroup=11 SwitchHomeCluster=12 "
            "LeaveStore=13 FenceGroup=14 BecomeHomeCluster=15",
        ),
        (
            Result,
            "PutResult=1 DeleteResult=2 ConditionNotMet=3 MalformedResult=4 RejectedResult=5 GetResult=6 "
            "RangeResult=7 "
            "IncrementResult=8 TxnResult=9 BatchResult=10 LeaseResult=11 RevokeResult=12 CompactResult=13 "
            "EmptyResult=14 PostponedResult=15 EtcdResult=16 CustomResult=17",
        ),
    ],
    ids=["commands", "etcd", "imports", "steps", "results"],
)
def test_persisted_command_and_result_tags_are_unchanged(union: Any, tags: str) -> None:
    """A new command or result gets a new tag, and needn't be listed here."""
    assert {f"{kind.__name__}={kind.__struct_config__.tag}" for kind in get_args(union)} >= set(tags.split())


def test_batch_fields_survive_encode_decode_round_trip() -> None:
    batch = BatchId("node-3", 2**40, 2**33, 2**33 - 5)
    commands = [encode_put(b"%d" % i, b"x" * i) for i in range(100)]
    for wall_ms in (0, 1_800_000_000_000):
        decoded = decode_batch(encode_batch(batch, commands, 77, wall_ms))
        assert (decoded.id, decoded.work_limit, decoded.commands, decoded.wall_ms) == (
            batch,
            77,
            commands,
            wall_ms,
        )


@pytest.mark.parametrize(
    "value",
    [
        None,
        1,
        "abcdef",
        [],
        [3, "n1", 1, 1, 1, 9],
        [3, "n1", 1, 1, 1, 9, [], -1],
        [3, "n1", 1, 1, 1, 9, [], 0, 0],
        [2, "n1", 1, 1, 1, 9, []],
        [4, "n1", 1, 1, 1, 9, []],
        [True, "n1", 1, 1, 1, 9, []],
        [3.0, "n1", 1, 1, 1, 9, []],
        [3, b"n1", 1, 1, 1, 9, []],
        [3, "n1", "1", 1, 1, 9, []],
        [3, "n1", 1, None, 1, 9, []],
        [3, "n1", 1, 1, 1.5, 9, []],
        [3, "n1", True, 1, 1, 9, []],
        [3, "n1", 1, 1, 1, True, []],
        [3, "n1", 1, 1, 1, 9, {}],
        [3, "n1", 1, 1, 1, 9, b""],
        [3, "n1", 1, 1, 1, 9, [[4]]],
        {1: 1, 2: 1, 3: 1, 4: 1, 5: 1, 6: 1, 7: 1},
    ],
    ids=repr,
)
def test_decode_batch_rejects_wrong_structure_or_field_types(value: object) -> None:
    with pytest.raises(ValueError, match=r"batch"):
        decode_batch(msgpack.packb(value))


def test_decode_batch_rejects_trailing_bytes_and_truncated_input() -> None:
    data = encode_batch(BatchId("n1", 1, 1, 1), [encode_delete(b"a")])
    for junk in (b"\x00", b"\xc1", data):
        with pytest.raises(ValueError, match=r"not a batch"):
            decode_batch(data + junk)
    for end in range(len(data)):
        with pytest.raises(ValueError, match=r"not a batch"):
            decode_batch(data[:end])


@pytest.mark.parametrize(
    "encode_value",
    [
        pytest.param(lambda: encode(Put(b"key", bytes(200_000))), id="pending command"),
        pytest.param(lambda: encode_batch(BatchId("n1", 1, 1, 1), [bytes(200_000)]), id="log entry"),
        pytest.param(lambda: pack_result(MalformedResult("x" * 200_000)), id="stored result"),
    ],
)
def test_retained_encodings_hold_no_unused_buffer(encode_value: Callable[[], bytes]) -> None:
    tracemalloc.start()
    try:
        encoded = encode_value()
        allocated_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert allocated_bytes < 1.1 * len(encoded)
