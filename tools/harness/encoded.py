"""Handwritten encoders for the log's command format.

They let tests specify the format independently of ``raftkv.state_machine.commands``, and encode invalid
commands.
"""

from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from raftkv.protocol.numbered_keys import parse_sequenced_key
from raftkv.state_machine.commands.operations import Compare, Condition


def _pack(*command: Any) -> bytes:
    return msgspec.msgpack.encode(command)


def _wrap_as_raw(commands: Iterable[bytes]) -> list[msgspec.Raw]:
    return [msgspec.Raw(command) for command in commands]


def _condition_to_list(condition: Condition | None) -> Any:
    return None if condition is None else [condition.kind, condition.revisions]


def encode_put(
    key: bytes,
    value: bytes,
    content_type: str | None = None,
    condition: Condition | None = None,
    *,
    lease: int = 0,
    ttl_ms: int = 0,
) -> bytes:
    return _pack(1, key, value, content_type, _condition_to_list(condition), lease, ttl_ms)


def encode_delete(key: bytes, condition: Condition | None = None) -> bytes:
    return _pack(2, key, _condition_to_list(condition))


def encode_level(level: int) -> bytes:
    return _pack(3, level)


def encode_tick() -> bytes:
    return _pack(4)


def encode_get(key: bytes) -> bytes:
    return _pack(5, key)


def encode_range(
    start: bytes, end: bytes | None, limit: int, *, reverse: bool = False, keys_only: bool = False
) -> bytes:
    return _pack(6, start, end, limit, reverse, keys_only)


def encode_delete_range(start: bytes, end: bytes | None, limit: int = 0) -> bytes:
    return _pack(7, start, end, limit)


def encode_increment(key: bytes, by: int) -> bytes:
    return _pack(8, key, by)


def encode_bounded_increment(
    key: bytes, by: int, minimum: int | None = None, maximum: int | None = None, ttl_ms: int = 0
) -> bytes:
    return _pack(30, key, by, minimum, maximum, ttl_ms)


def encode_claim(start: bytes, end: bytes | None, lease: int = 0, waiter: bytes = b"") -> bytes:
    return _pack(20, start, end, lease, waiter)


def encode_txn(compares: Sequence[Compare], then: Sequence[bytes], otherwise: Sequence[bytes]) -> bytes:
    compare_fields = [
        [compare.key, compare.target, compare.relation, compare.operand, compare.end] for compare in compares
    ]
    return _pack(9, compare_fields, _wrap_as_raw(then), _wrap_as_raw(otherwise))


def encode_batch_command(commands: Sequence[bytes]) -> bytes:
    return _pack(10, _wrap_as_raw(commands))


def encode_puts(puts: Iterable[tuple[bytes, bytes]]) -> bytes:
    return encode_batch_command([encode_put(key, value) for key, value in puts])


def encode_idempotent(key: str, fingerprint: bytes, command: bytes) -> bytes:
    if (sequenced_key := parse_sequenced_key(key)) is not None:
        return _pack(16, *sequenced_key, fingerprint, msgspec.Raw(command))
    return _pack(11, key, fingerprint, msgspec.Raw(command))


def encode_grant(ttl_ms: int, lease: int = 0, key: bytes | None = None) -> bytes:
    return _pack(12, lease, ttl_ms, key)


def encode_keep_alive(lease: int) -> bytes:
    return _pack(13, lease)


def encode_revoke(lease: int) -> bytes:
    return _pack(14, lease)


def encode_compact(revision: int) -> bytes:
    return _pack(15, revision)


def encode_step(home: str, kind: type, *fields: Any) -> bytes:
    """Encode a step of type ``kind``, which is a class in ``raftkv.state_machine.commands.steps``."""
    return _pack(17, home, kind(*fields))


def encode_as_user(user: str, command: bytes) -> bytes:
    return _pack(19, user, msgspec.Raw(command))


def encode_custom(data: bytes) -> bytes:
    return _pack(64, data)
