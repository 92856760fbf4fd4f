"""Batches of independent operations, which may be larger than one command can be."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from hashlib import sha256
from itertools import islice
from operator import itemgetter
from typing import Any, NamedTuple

import msgpack

from raftkv.database.database import Database
from raftkv.database.fingerprint import fingerprint_of
from raftkv.database.large_requests import let_others_run, pause_if_large, read_bytes, within_read_limit
from raftkv.errors import Outcome, RaftkvError, ShardMoved
from raftkv.kv.client_tokens import client_token, parse_token
from raftkv.kv.commands import Opcode, encode_batch_of
from raftkv.kv.results import BatchResult, Reason, Rejected, unpack_result
from raftkv.kv.ring import shard_of
from raftkv.kv.shards import SeveralShards
from raftkv.kv.work import MAX_READ_BYTES

_PAUSE_S = 0.005  # while a shard is served by no group


class BatchPart(NamedTuple):
    command: bytes
    operations: int


async def apply_batch(
    database: Database,
    parts: Sequence[BatchPart],
    *,
    deadline: float,
    adds_bytes: int,
    idempotency_key: str | None = None,
) -> BatchResult:
    """Apply ``parts`` one after the other, so that other requests are served in between.

    Returns their results together; ``results`` is None if those of a repeated part were too large to store.
    Raises as ``Database.transact``. If earlier parts were applied, the error's outcome is "unknown", and its
    detail says how many operations that were.
    """
    is_sharded = database.sharding.shards is not None
    if len(parts) > 1 or is_sharded:
        for part in parts:
            database.authorize(part.command)  # all of them before the first is applied
    order = None
    if len(parts) > 1 and is_sharded:
        parts, order = await _sorted_by_shard(parts)
    results: list[Any] | None = []
    applied = revision = total_bytes = 0
    for number, part in enumerate(parts):
        if number:
            await let_others_run()  # even if the result was there at once
        key = _key_of(idempotency_key, number)
        try:
            if is_sharded:
                result = await _apply_by_shard(database, part.command, deadline, key)
            else:
                result = await database.transact(
                    part.command,
                    deadline=deadline,
                    adds_bytes=adds_bytes if number == 0 else 0,  # there was room for all
                    idempotency_key=key,
                )
        except RaftkvError as error:
            if applied:
                error.outcome = Outcome.UNKNOWN
                which = "" if order else "the batch's first "
                error.detail += f" ({which}{applied} operations were applied)"
            raise
        applied += part.operations
        revision = max(revision, result.revision)
        results = None if results is None or result.results is None else [*results, *result.results]
        total_bytes += (size_bytes := read_bytes(result))
        if results is not None and total_bytes > MAX_READ_BYTES:  # don't keep what can't be returned
            results, total_bytes = within_read_limit(results)
        await pause_if_large(size_bytes)
    if order and results is not None:
        results = [result for _, result in sorted(zip(order, results, strict=True))]
    return BatchResult(None if results is None else tuple(results), revision)


async def _sorted_by_shard(parts: Sequence[BatchPart]) -> tuple[Sequence[BatchPart], list[int] | None]:
    """Parts of the same sizes, and the former position of each operation. Each shard in a part costs a
    command, so there should be few. Unchanged unless all operations cost the same.
    """
    found: list[tuple[int, int, bytes]] = []
    for part in parts:
        for command in msgpack.unpackb(part.command)[1]:
            match command:
                case [Opcode.PUT, key, _, _, None] | [Opcode.DELETE, key, None] | [Opcode.GET, key]:
                    found.append((shard_of(key), len(found), msgpack.packb(command)))
                case _:
                    return parts, None
        await let_others_run()
    found.sort(key=itemgetter(0))
    commands = (command for _, _, command in found)
    regrouped = [BatchPart(encode_batch_of(list(islice(commands, size))), size) for _, size in parts]
    return regrouped, [position for _, position, _ in found]


async def _apply_by_shard(
    database: Database, part: bytes, deadline: float, idempotency_key: str | None
) -> BatchResult:
    """Have each group apply the operations for its shards. Each shard's are a command of their own, as
    the shard may move before the batch is repeated. All have the key and the fingerprint of ``part``.
    """
    sharding, loop = database.sharding, asyncio.get_running_loop()
    shards = sharding.shards
    assert shards is not None
    results: dict[int, Any] = {}  # by the operation's position
    waiting: dict[int, dict[int, bytes]] = {}  # operations by shard
    commands = msgpack.unpackb(part, use_list=True)[1]
    for position, command in enumerate(commands):
        try:
            waiting.setdefault(shards.shard_of(command) or 0, {})[position] = msgpack.packb(command)
        except SeveralShards as error:
            results[position] = Rejected(Reason.CROSS_SHARD, str(error), database.revision)
    revision, fingerprint = 0, None if idempotency_key is None else fingerprint_of(part)
    while waiting:
        table, groups = sharding.table, sharding.groups()
        if table is None or loop.time() >= deadline:
            raise ShardMoved("not all operations were applied: shards are moving", outcome=Outcome.UNKNOWN)
        by_group: dict[str, list[int]] = {}
        for shard in waiting:
            owner = table.owners[shard]
            is_here = shards.serving[shard]
            by_group.setdefault(shards.group if is_here else owner.group, []).append(shard)
        for name, chunks in by_group.items():
            sent = [list(waiting[chunk].values()) for chunk in chunks]
            try:
                found = await groups[name].call(
                    "batch", sent, idempotency_key, fingerprint, deadline=deadline
                )
            except RaftkvError as error:
                if revision:  # other groups have applied a part
                    error.outcome = Outcome.UNKNOWN
                raise
            for chunk, packed in zip(chunks, found, strict=True):
                result = unpack_result(packed) if packed else None
                if result is None or any(_has_moved(each) for each in result.results or ()):
                    continue
                revision = max(revision, result.revision)
                done = waiting.pop(chunk)
                results.update(zip(done, result.results or [None] * len(done), strict=True))
        if waiting:
            await asyncio.sleep(_PAUSE_S)
            shards = sharding.shards or shards
    ordered = [results[each] for each in range(len(commands))]
    return BatchResult(None if None in ordered else tuple(ordered), revision)


def _has_moved(result: Any) -> bool:
    return isinstance(result, Rejected) and result.reason is Reason.MOVED


def _key_of(idempotency_key: str | None, number: int) -> str | None:
    """The idempotency key of the part ``number``, counted from 0."""
    if idempotency_key is None or number == 0:
        return idempotency_key
    token = parse_token(idempotency_key)
    if token is None:
        return sha256(f"{number} {idempotency_key}".encode()).hexdigest()
    # NB: as if of another client, so that it is released by the client's next batch, not after an hour.
    client = sha256(f"{number} {token.client}".encode()).hexdigest()[: len(token.client)]
    return client_token(client, token.seq, token.low)
