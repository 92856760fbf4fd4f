"""Finds the keys whose values a stored result reveals, so that a purge can remove those values.

Most results don't name their key. So the keys are found when the result is stored, while its command is at
hand, and are recorded as hashes. A collision only makes a purge remove another result's details, too.
"""

from collections.abc import Iterator
from typing import Any
from zlib import crc32

from msgspec.structs import astuple

from raftkv.state_machine.commands.results import (
    BatchResult,
    ClaimResult,
    IncrementResult,
    PutResult,
    RangeResult,
    Result,
    TxnResult,
)
from raftkv.state_machine.store.row import Item

KEY_HASH_BYTES = 4


def hash_key(key: bytes) -> bytes:
    return crc32(key).to_bytes(KEY_HASH_BYTES)


def hash_revealed_keys(command: Any, result: Result) -> bytes:
    """Return the concatenated hashes of the keys whose values are in the ``result`` of ``command``."""
    if type(result) is PutResult:
        return b""
    if type(result) is IncrementResult:
        return hash_key(command.key)
    # Not strict: ``results`` is None if they were too large to store.
    if isinstance(result, TxnResult):
        operations = command.then if result.succeeded else command.otherwise
        return b"".join(map(hash_revealed_keys, operations, result.results or (), strict=False))
    if isinstance(result, BatchResult):
        return b"".join(map(hash_revealed_keys, command.commands, result.results or (), strict=False))
    return b"".join([hash_key(command.key if key is None else key) for key in _iter_keys_of_items(result)])


def may_contain_item(result: Result, key: bytes | None) -> bool:
    """Return whether ``result``, whose command is unknown, may have an item of ``key`` (None for any key)."""
    if isinstance(result, TxnResult | BatchResult):
        return any(may_contain_item(nested, key) for nested in result.results or ())
    return any(key is None or item_key in (None, key) for item_key in _iter_keys_of_items(result))


def _iter_keys_of_items(result: Result) -> Iterator[bytes | None]:
    """Yield the key of each item in an operation's result, or None if only the operation names that key."""
    if isinstance(result, RangeResult):
        yield from (key for key, _ in result.items)
    elif isinstance(result, ClaimResult):
        if result.claimed is not None:
            yield result.claimed[0]
    elif Item in map(type, astuple(result)):
        yield None
