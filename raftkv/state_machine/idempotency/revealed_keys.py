"""Finds the keys whose values a stored result reveals, so that a purge can remove those values.

Most results don't name their key. So the keys are found when the result is stored, while its command is at
hand, and are recorded as hashes. A collision only makes a purge remove another result's details, too.

An erasure knows only a prefix. So from ``ERASURE_LEVEL``, the hashes also cover the keys' prefixes.
"""

from collections.abc import Iterator
from itertools import accumulate, chain
from typing import Any
from zlib import crc32

from msgspec.structs import astuple

from raftkv.state_machine.commands.results import (
    BatchResult,
    ClaimResult,
    IncrementResult,
    PutResult,
    RangeResult,
    RejectedResult,
    Result,
    TxnResult,
)
from raftkv.state_machine.store.row import Item

KEY_HASH_BYTES = 4
# A prefix with more slashes is treated like its beginning. This bounds the size of a result's hashes.
_MAX_PREFIX_SLASHES = 8


def hash_key(key: bytes) -> bytes:
    return crc32(key).to_bytes(KEY_HASH_BYTES)


def list_prefixes(key: bytes) -> list[bytes]:
    """Return the empty prefix, and then the first prefixes of ``key`` that end with a slash."""
    return list(accumulate([part + b"/" for part in key.split(b"/", _MAX_PREFIX_SLASHES)[:-1]], initial=b""))


def hash_revealed_keys(command: Any, result: Result, *, with_prefixes: bool) -> bytes:
    """Return the concatenated hashes of the keys whose values are in the ``result`` of ``command``."""
    keys = list(_iter_revealed_keys(command, result))
    if with_prefixes:
        keys += dict.fromkeys(prefix for key in keys for prefix in list_prefixes(key))
    return b"".join(map(hash_key, keys))


def _iter_revealed_keys(command: Any, result: Result) -> Iterator[bytes]:
    if type(result) is IncrementResult:
        yield command.key
    # Not strict: ``results`` is None if they were too large to store.
    elif isinstance(result, TxnResult):
        operations = command.then if result.succeeded else command.otherwise
        yield from chain.from_iterable(
            map(_iter_revealed_keys, operations, result.results or (), strict=False)
        )
    elif isinstance(result, BatchResult):
        yield from chain.from_iterable(
            map(_iter_revealed_keys, command.commands, result.results or (), strict=False)
        )
    elif type(result) is not PutResult:
        yield from (command.key if key is None else key for key in _iter_keys_of_items(result))


def has_error_with(result: Result, text: str) -> bool:
    """Return whether an error message in ``result`` contains ``text``."""
    if isinstance(result, TxnResult | BatchResult):
        return any(has_error_with(nested, text) for nested in result.results or ())
    return isinstance(result, RejectedResult) and text in result.detail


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
