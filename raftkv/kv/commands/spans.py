"""Which keys a command reads and writes. Permissions and shards follow from it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from raftkv.kv.commands.commands import Opcode
from raftkv.kv.commands.etcd import EtcdStep


class Span(NamedTuple):
    """The keys from ``start`` to before ``end`` (None: to the last); or the ``lease`` of a key."""

    start: bytes
    end: bytes | None
    reads: bool = False
    writes: bool = False
    lease: int = 0


def spans_of(command: Any) -> Iterator[Span]:
    """``command``: decoded. Within a transaction, both branches count. Raises ``ValueError`` for a command
    that isn't about keys.
    """
    match command:
        case [Opcode.PUT, bytes(key), *rest]:
            yield _key(key, writes=True)
            if len(rest) > 3 and rest[3]:
                yield Span(key, key + b"\0", writes=True, lease=rest[3])
        case [Opcode.DELETE, bytes(key), *_]:
            yield _key(key, writes=True)
        case [Opcode.GET, bytes(key)]:
            yield _key(key, reads=True)
        case [Opcode.INCREMENT, bytes(key), _]:
            yield _key(key, reads=True, writes=True)  # it returns the value
        case [Opcode.RANGE, bytes(start), end, *_]:
            yield Span(start, end, reads=True)
        case [Opcode.DELETE_RANGE, bytes(start), end, *_]:
            yield Span(start, end, writes=True)
        case [Opcode.TXN, list(compares), list(then), list(otherwise)]:
            for key, end, *_ in compares:
                yield _key(key, reads=True) if end is None else Span(key, end or None, reads=True)
            for each in (*then, *otherwise):
                yield from spans_of(each)
        case [Opcode.BATCH, list(commands)]:
            for each in commands:
                yield from spans_of(each)
        case [Opcode.ETCD, operation]:
            yield from _etcd_spans(operation)
        case _:
            raise ValueError("this command isn't about keys")


def _etcd_spans(operation: Any) -> Iterator[Span]:
    match operation:
        case [EtcdStep.PUT, bytes(key), _, lease, with_previous]:
            yield _key(key, reads=bool(with_previous), writes=True)
            if lease:
                yield Span(key, key + b"\0", writes=True, lease=lease)
        case [EtcdStep.DELETE, bytes(start), end, with_previous, _]:
            yield Span(start, end, reads=bool(with_previous), writes=True)
        case [EtcdStep.RANGE, bytes(start), end, *_]:
            yield Span(start, end, reads=True)
        case [EtcdStep.TXN, list(compares), list(then), list(otherwise)]:
            yield from spans_of([Opcode.TXN, compares, [], []])
            for each in (*then, *otherwise):
                yield from _etcd_spans(each)
        case _:
            raise ValueError("this command isn't about keys")


def _key(key: bytes, *, reads: bool = False, writes: bool = False) -> Span:
    return Span(key, key + b"\0", reads, writes)
