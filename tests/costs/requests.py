"""Requests of every kind, for a node whose store is large in every way."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

from raftkv.kv.commands import (
    BatchId,
    encode_batch_of,
    encode_delete_range,
    encode_grant,
    encode_put,
    encode_puts,
    encode_txn,
)
from raftkv.kv.levels import FEATURE_LEVEL
from raftkv.kv.machine import KvMachine
from raftkv.kv.places import SERVICE, Queue
from raftkv.kv.work import MAX_DELETED, MAX_LEASE_KEYS
from tests.api.node import LIMITS

BATCH = 10_000
COMMAND = 3_000  # puts in one command
VALUE = b"v" * 20
LIMITS = replace(
    LIMITS, max_key_bytes=4096, max_value_bytes=1 << 20, max_request_bytes=3 << 19, request_timeout_ms=60_000
)


@dataclass(frozen=True)
class Sizes:
    """How much there is of what could cost something."""

    keys: int
    changes: int = 100_000  # of the history
    folders: int = 2_000
    large_values: int = 64  # of 1 MiB
    leases: int = 50_000
    services: int = 20_000


def fill(machine: KvMachine, sizes: Sizes) -> None:
    """``k/FOLDER/NUMBER``, ``big/NUMBER``, ``old/NUMBER`` of lease 7, services, and leases of a key each."""
    seq = 0

    def do(command: bytes) -> Any:
        nonlocal seq
        seq += 1
        applied = machine.apply(1_000, machine.encode_batch(BatchId("filler", 1, seq, seq), [command]))
        assert applied is not None
        assert applied.results is not None
        return applied.results[0]

    do(bytes([0x92, 3, FEATURE_LEVEL]))
    keys = [b"k/%05d/%08d" % (number % sizes.folders, number) for number in range(sizes.keys)]
    for start in range(0, sizes.keys, COMMAND):
        do(encode_puts([(key, VALUE) for key in keys[start : start + COMMAND]]))
    do(encode_grant(10**9, 7))
    for start in range(0, MAX_LEASE_KEYS, 1_000):
        puts = [encode_put(b"old/%06d" % number, VALUE, lease=7) for number in range(start, start + 1_000)]
        do(encode_txn([], puts, []))
    for start in range(0, sizes.leases, 500):
        do(
            encode_batch_of(
                [encode_put(b"ttl/%d" % number, b"", ttl_ms=10**9) for number in range(start, start + 500)]
            )
        )
    for number in range(sizes.services):
        key = Queue(SERVICE, b"s%d" % number).key(b"1")
        do(encode_put(key, b'{"address": "a", "meta": null}', lease=7 if not number else 0))
    for number in range(sizes.large_values):
        do(encode_put(b"big/%d" % number, b"v" * (1 << 20)))
    for start in range(0, sizes.changes, COMMAND):
        do(encode_puts([(key, VALUE) for key in keys[start : start + COMMAND]]))
    do(encode_delete_range(b"k/00000/", b"k/00000/00000100"))


def each(revision: int) -> Iterator[tuple[str, str, str, Any]]:
    """(name, method, path, document); ``revision``: an old one that can still be read."""
    for query in (
        "",
        "reverse=true",
        "keys_only=true",
        "delimiter=/",
        "delimiter=/&reverse=true",
        "count=true",
    ):
        yield f"list {query}", "GET", f"/v1/kv?prefix=k/&limit=1000&{query}", None
        yield f"list then {query}", "GET", f"/v1/kv?prefix=k/&limit=1000&revision={revision}&{query}", None
    yield "list large values", "GET", "/v1/kv?prefix=big/&limit=1000", None
    yield "list keys of large values", "GET", "/v1/kv?prefix=big/&limit=1000&keys_only=true", None
    yield "list folders of large values", "GET", "/v1/kv?limit=1000&delimiter=/", None
    yield "count all", "GET", "/v1/kv?limit=0&count=true", None
    yield "get then", "GET", f"/v1/kv/k/00001/00000001?revision={revision}", None
    yield "get a large value", "GET", "/v1/kv/big/0?format=json", None
    yield "leases", "GET", "/v1/leases", None
    yield "a lease", "GET", "/v1/leases/7", None
    yield "services", "GET", "/v1/services", None
    yield "status", "GET", "/v1/status", None
    for name, operations in batches():
        yield f"batch of {name}", "POST", "/v1/batch", {"ops": operations}
    for name, txn in transactions():
        yield f"txn of {name}", "POST", "/v1/txn", txn
    yield "delete all", "DELETE", "/v1/kv?prefix=k/", None
    yield "delete a page", "DELETE", f"/v1/kv?prefix=k/&limit={MAX_DELETED}", None
    yield "revoke", "DELETE", "/v1/leases/7", None
    yield "compact", "POST", "/v1/compact", {"revision": revision + 50_000}


def batches() -> Iterator[tuple[str, list[Any]]]:
    """As large as they may be."""
    yield "puts", [{"put": {"key": f"p/{number}", "value": "v"}} for number in range(BATCH)]
    yield "gets", [{"get": {"key": f"p/{number}"}} for number in range(BATCH)]
    yield "deletes", [{"delete": {"key": f"p/{number}"}} for number in range(BATCH)]
    yield "increments", [{"increment": {"key": f"n/{number}"}} for number in range(BATCH)]
    yield "ttls", [{"put": {"key": f"m/{number}", "value": "", "ttl": "9m"}} for number in range(BATCH)]
    small = [{"get": {"key": "none"}}] * 493
    yield "large reads", [*({"get": {"key": f"big/{number}"}} for number in range(7)), *small] * 20
    yield "ranges", [{"get": {"prefix": "k/", "limit": 4}}] * 70


def transactions() -> Iterator[tuple[str, dict[str, Any]]]:
    compare = {"key": "k/", "end": "k0", "target": "version", "op": ">", "value": 0}
    yield "compares", {"if": [compare] * 60}
    yield "reads", {"then": [{"get": {"prefix": "k/", "limit": 300}}] * 10}
    yield "large reads", {"then": [{"get": {"prefix": "big/", "limit": 7}}]}
    yield "puts", {"then": [{"put": {"key": f"t/{number}", "value": "v" * 1_500}} for number in range(1_000)]}
