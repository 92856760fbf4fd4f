"""Samples of the records inside logs, snapshots and other files. A release saves how it encodes them.

Most records are encoded by position. So every sample names its fields, and gives each a value that no other
field has: if two fields change places, the saved bytes no longer decode to the sample.

Never change a sample's name or values, because the releases have saved them. Add another sample instead.
"""

from collections.abc import Callable
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple

import msgpack

from raftkv.protocol.ring import SHARDS
from raftkv.sim.world import story
from raftkv.state_machine.commands import commands, etcd, operations, results
from raftkv.state_machine.engine.etcd.state import ImportPhase
from raftkv.state_machine.engine.sharding.owners import GroupEntry, ShardOwnership, ShardOwnerTable
from raftkv.state_machine.engine.sharding.state import (
    GroupMembership,
    GroupMembershipStatus,
    GroupShardState,
    LocalShardState,
    ShardStage,
)
from raftkv.state_machine.store.row import Item, pack_row, unpack_item
from raftkv.verify import history, jsonl
from tools.release_samples import snapshot
from tools.release_samples.commands import COMMANDS, ITEM, PUT, RESULTS

FILE_NAME = "records.msgpack"


class Sample(NamedTuple):
    """A value, and the functions with which raftkv stores and reads it."""

    value: Any
    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]


def write_records(directory: Path) -> None:
    directory.mkdir()
    encoded = {name: sample.encode(sample.value) for name, sample in SAMPLES.items()}
    (directory / FILE_NAME).write_bytes(msgpack.packb(encoded))


_BATCH = commands.LogEntryPayload(
    version=3,
    node="node",
    incarnation=2,
    seq=9,
    low_watermark=8,
    work_limit=1_000,
    commands=[memoryview(commands.encode(PUT))],
    wall_ms=5_000,
)


def _encode_batch(batch: commands.LogEntryPayload) -> bytes:
    batch_id = commands.BatchId(
        node=batch.node, incarnation=batch.incarnation, seq=batch.seq, low_watermark=batch.low_watermark
    )
    return commands.encode_batch(batch_id, list(map(bytes, batch.commands)), batch.work_limit, batch.wall_ms)


def _encode_row(item: Item) -> bytes:
    return pack_row(**item._asdict(), sub_revision=4)


_MEMBERSHIP = GroupMembership(
    name="g2",
    store_id="store",
    group_id="group",
    home_cluster_id="home",
    status=GroupMembershipStatus.REMOVED,
    first_sharded_lease_id=512,
    restored_revision=8,
    changed_revision=9,
)
_FROZEN_SHARD = LocalShardState(
    stage=ShardStage.FROZEN,
    epoch=4,
    previous_owner_last_revision=5,
    arrival_revision=6,
    may_have_keys=True,
    last_chunk_number=7,
    frozen_revision=8,
    frozen_at_ms=1_000,
)


def _decode_shard_state(data: bytes) -> tuple[GroupMembership, list[LocalShardState]]:
    state = GroupShardState.decode(data, _MEMBERSHIP.restored_revision)
    return state.membership, state.local_shards


_MOVING_SHARD = ShardOwnership(
    group="g1",
    epoch=4,
    target_group="g2",
    is_aborting=True,
    former_group="g3",
    desired_group="g4",
    rejection_reason="reason",
)
_OWNER_TABLE = ShardOwnerTable(
    home_group_name="g1",
    groups={
        name: GroupEntry(
            id=f"id of {name}", cluster_id=f"cluster of {name}", urls=(name,), is_leaving=name == "g3"
        )
        for name in ("g1", "g2", "g3", "g4")
    },
    owners=[_MOVING_SHARD, *[ShardOwnership(group="g1")] * (SHARDS - 1)],
    store_id="store",
    first_sharded_lease_id=512,
    fenced_cluster_ids=("fenced",),
    version=5,
    accounts_version=6,
    last_group_removal_wall_ms=7_000,
    last_group_removal_revision=8,
    last_group_removal_timeline_ms=9_000,
)

_NODE_LOG = story.NodeLogSummary(terms=(1, 2, 2), committed=3)
_CLUSTER = story.ClusterSummary(
    nodes={"n1": story.NodeSummary(role="looking", term=2, vote="n2")}, cuts=(("n1", "n2"),)
)
_TRACE = story.RecordedTrace(
    title="title",
    lanes=["n1", "n2"],
    steps=[
        story.StoryEvent(
            at_ms=5,
            node="n1",
            text="text",
            logs={"n1": _NODE_LOG},
            message="RequestVote",
            others={"n2": True},
            state="paused",
            cluster=_CLUSTER,
        )
    ],
    first_logs={"n1": story.NodeLogSummary(terms=(1,), committed=0)},
    last_logs={"n2": _NODE_LOG},
    omitted_steps=6,
    failure="failure",
    end_ms=7,
    caption="caption",
    first_cluster=story.ClusterSummary(nodes={"n2": story.NodeSummary(role="leader", term=1)}, cuts=()),
)

_OBSERVED_ITEM = history.Item(value=b"\xff", create_revision=2, mod_revision=7, version=3)
_CONDITION = history.Condition(kind=history.ConditionKind.REVISION_IN, revisions=(3, 4))
_OBSERVATIONS: list[tuple[history.Action, history.Result]] = [
    (
        history.Put(key=b"key", value=b"value", condition=_CONDITION),
        history.WriteResult(revision=9, version=3),
    ),
    (history.Delete(key=b"key", condition=_CONDITION), history.DeleteResult(deleted=1, revision=9)),
    (history.Get(key=b"key", stale=True), history.ReadResult(item=_OBSERVED_ITEM, revision=9)),
    (
        history.Cas(key=b"key", expected=b"old", value=b"new"),
        history.ConditionNotMet(mod_revision=7, revision=9),
    ),
    (
        history.List(start=b"a", end=b"z", limit=5, reverse=True, stale=False),
        history.ListResult(items=((b"key", _OBSERVED_ITEM),), more=True, revision=9),
    ),
]
_HISTORY = [
    history.Operation(
        client="client", action=action, call=1.5, end=2.5, outcome=history.RecordedOutcome.OK, result=result
    )
    for action, result in _OBSERVATIONS
]
_INCREMENT = history.Operation(
    client="client",
    action=history.Increment(key=b"key", by=-3, min=-5, max=7, if_op=">=", if_value=-2),
    call=1.5,
    end=2.5,
    outcome=history.RecordedOutcome.OK,
    result=history.IncrementResult(revision=9, version=3, value=-4),
)


def _make_history_sample(observed: list[history.Operation]) -> Sample:
    return Sample(
        observed,
        lambda recorded: "".join(jsonl.write_history(recorded)).encode(),
        lambda data: jsonl.read_history(data.decode().splitlines()),
    )


_STORED_ENUMS: dict[str, type[Enum]] = {
    "condition_kind": operations.ConditionKind,
    "compare_target": operations.CompareTarget,
    "compare_operator": operations.CompareOperator,
    "sort_order": etcd.SortOrder,
    "sort_target": etcd.SortTarget,
    "rejection_code": results.RejectionCode,
    "import_phase": ImportPhase,
    "shard_stage": ShardStage,
    "group_status": GroupMembershipStatus,
    "recorded_outcome": history.RecordedOutcome,
    "recorded_condition_kind": history.ConditionKind,
}

SAMPLES: dict[str, Sample] = {
    **{
        f"command/{name}": Sample(command, commands.encode, commands.decode)
        for name, command in COMMANDS.items()
    },
    **{
        f"result/{name}": Sample(result, results.pack_result, results.unpack_result)
        for name, result in RESULTS.items()
    },
    **{
        f"{name}/{member.name.lower()}": Sample(member.value, msgpack.packb, msgpack.unpackb)
        for name, enum in _STORED_ENUMS.items()
        for member in enum
    },
    "batch": Sample(_BATCH, _encode_batch, commands.decode_batch),
    "row": Sample(ITEM, _encode_row, unpack_item),
    "shard_state": Sample(
        (_MEMBERSHIP, [_FROZEN_SHARD, *[LocalShardState()] * (SHARDS - 1)]),
        lambda state: GroupShardState(*state).encode(),
        _decode_shard_state,
    ),
    "owner_table": Sample(_OWNER_TABLE, ShardOwnerTable.encode, ShardOwnerTable.decode),
    "snapshot": Sample(snapshot.CONTENTS, snapshot.encode, snapshot.decode),
    "snapshot_at_level_2": Sample(snapshot.LEVEL_2_CONTENTS, snapshot.encode, snapshot.decode),
    "snapshot_at_level_3": Sample(snapshot.LEVEL_3_CONTENTS, snapshot.encode, snapshot.decode),
    "trace": Sample([_TRACE], lambda traces: story.encode_traces(traces).encode(), story.decode_traces),
    "history": _make_history_sample(_HISTORY),
    "history_with_increment": _make_history_sample([_INCREMENT]),
}
