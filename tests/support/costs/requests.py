"""The most expensive request of each type, and a store that is large in every dimension."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import msgspec

from raftkv.database.locks import MAX_INSTANCES_PER_SERVICE
from raftkv.state_machine.commands.commands import BatchId
from raftkv.state_machine.commands.cost import (
    CHANGE_COST,
    DELETE_PAGE_KEYS,
    LEASE_GRANT_COST,
    OPERATION_COST,
    RANGE_COST,
    ROW_FETCH_COST,
    ROW_VISIT_COST,
    SHORT_COMMAND_COST,
    WRITE_KIB_COST,
    max_deletable_keys,
)
from raftkv.state_machine.commands.features import FEATURE_LEVEL
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store.history import MAX_CHANGES
from raftkv.state_machine.store.locks import LOCK, SERVICE, LockId
from raftkv.state_machine.store.store import prefix_end
from tests.support.api.node import LIMITS
from tests.support.state_machine.encoded import (
    encode_batch_of,
    encode_delete_range,
    encode_grant,
    encode_put,
    encode_puts,
    encode_txn,
)

BATCH = 10_000
LEASE_KEYS = 2_000
COMMAND = 1_000  # puts in one command
VALUE = b"v" * 20
LIMITS = replace(
    LIMITS, max_key_bytes=4096, max_value_bytes=1 << 20, max_request_bytes=3 << 19, request_timeout_ms=60_000
)
_PUT = OPERATION_COST + CHANGE_COST
# The number of puts in a transaction that barely delays other requests.
_PUTS = (SHORT_COMMAND_COST - OPERATION_COST) // _PUT
_LARGE_PUTS = (SHORT_COMMAND_COST - WRITE_KIB_COST * 1_550) // _PUT
_RANGES = (SHORT_COMMAND_COST - OPERATION_COST) // (
    RANGE_COST + 2 * OPERATION_COST + ROW_VISIT_COST + ROW_FETCH_COST
)
_DELETED = max_deletable_keys(SHORT_COMMAND_COST, with_leases=True)
# key prefix by lease ID
_FULL_LEASES = {7: b"old/", 8: b"json/", 9: b"grpc/", 10: b"long/" + b"k" * 510}
_LEASE_OF_LOCKS = 11


@dataclass(frozen=True)
class Sizes:
    """The store's size in each dimension that affects the cost of a request."""

    keys: int
    changes: int = 40_000  # since the oldest revision that is read
    folders: int = 2_000
    large_values: int = 64  # of 1 MiB
    leases: int = 50_000
    services: int = 20_000
    waiters: int = 100_000  # for one lock, each with a lease

    def key(self, number: int) -> bytes:
        """Return the key for ``number``. Adjacent numbers give keys that sort far apart."""
        return b"k/%05d/%08d" % (number % self.folders, number)


class Costly(NamedTuple):
    """An expensive request and its expected ``status``: an accidental rejection would look cheap."""

    name: str
    method: str
    path: str
    body: bytes | None = None
    status: int = 200


def fill(machine: KvMachine, sizes: Sizes) -> None:
    """Create ``k/FOLDER/NUMBER``, ``big/NUMBER``, full and single-key leases, a lock queue, and services."""
    seq = 0

    def apply(command: bytes) -> None:
        nonlocal seq
        seq += 1
        machine.apply(1_000, machine.encode_batch(BatchId("filler", 1, seq, seq), [command]))

    apply(bytes([0x92, 3, FEATURE_LEVEL]))
    for start in range(0, sizes.keys, COMMAND):
        apply(encode_puts([(sizes.key(number), VALUE) for number in range(start, start + COMMAND)]))
    for lease, prefix in _FULL_LEASES.items():
        apply(encode_grant(10**9, lease))
        for start in range(0, LEASE_KEYS, 100):
            keys = [b"%b%06d" % (prefix, number) for number in range(start, start + 100)]
            apply(encode_txn([], [encode_put(key, VALUE, lease=lease) for key in keys], []))
        assert machine.store.count_leased_keys(lease) == LEASE_KEYS
    apply(encode_grant(10**9, _LEASE_OF_LOCKS))
    for start in range(0, LEASE_KEYS, 100):
        keys = [LockId(LOCK, b"many/%d" % number).entry_key(b"1") for number in range(start, start + 100)]
        apply(encode_txn([], [encode_put(key, b"", lease=_LEASE_OF_LOCKS) for key in keys], []))
    instance = msgspec.json.encode({"address": "a", "meta": [[]] * 140})
    for prefix, count, value in (
        (b"ttl/", sizes.leases, b""),
        (LockId(LOCK, b"long").prefix, sizes.waiters, b""),
        (LockId(SERVICE, b"full").prefix, MAX_INSTANCES_PER_SERVICE, instance),
    ):
        for start in range(0, count, 100):
            keys = [b"%b%d" % (prefix, number) for number in range(start, start + 100)]
            apply(encode_batch_of([encode_put(key, value, ttl_ms=10**9) for key in keys]))
    for start in range(0, DELETE_PAGE_KEYS, 100):
        apply(encode_puts([(b"longer/%4000d" % number, b"") for number in range(start, start + 100)]))
    for number in range(sizes.services):
        apply(encode_put(LockId(SERVICE, b"s%d" % number).entry_key(b"1"), b'{"address": "a", "meta": null}'))
    for number in range(sizes.large_values):
        apply(encode_put(b"big/%d" % number, b"\n" * (1 << 20)))  # JSON must escape each byte
    apply(encode_delete_range(b"k/00000/", b"k/00000/00000100"))
    assert (
        len(machine.leases)
        == sizes.leases + sizes.waiters + MAX_INSTANCES_PER_SERVICE + len(_FULL_LEASES) + 1
    )


def each(sizes: Sizes, revision: int) -> Iterator[Costly]:
    """Yield the REST API requests in the order in which to send them. ``revision`` is the current one."""
    for start in range(0, sizes.changes, BATCH):
        keys = [sizes.key(number).decode() for number in range(start, start + BATCH)]
        yield _post(
            "batch of changes", "/v1/batch", ops=[{"put": {"key": key, "value": "v"}} for key in keys]
        )
    yield from _reads(revision)
    key = {"key": _text(b"then")}
    put_and_range = [{"request_put": key}, {"request_range": key | {"revision": revision}}]
    yield _post("etcd's txn that writes, and reads then", "/v3/kv/txn", success=put_and_range)
    for name, operations in _batches():
        yield _post(f"batch of {name}", "/v1/batch", ops=operations)
    yield from _transactions(sizes)
    yield Costly("put a large value", "PUT", "/v1/kv/large", b"v" * LIMITS.max_value_bytes, 201)
    yield Costly("put zeros", "PUT", "/v1/kv/zeros", bytes(LIMITS.max_value_bytes), 201)
    yield Costly("get zeros", "GET", "/v1/kv/zeros?format=json")
    yield Costly("delete a hundred folders", "DELETE", "/v1/kv?prefix=k/003")
    yield Costly("delete a page", "DELETE", f"/v1/kv?prefix=k/&limit={DELETE_PAGE_KEYS}")
    first, *_, end = sorted(f"m/{number}" for number in range(BATCH))[: _DELETED + 1]
    yield Costly("delete keys with ttls", "DELETE", f"/v1/kv?start={first}&end={end}")
    yield Costly("delete long keys", "DELETE", f"/v1/kv?prefix=longer/&limit={DELETE_PAGE_KEYS}")
    yield Costly("revoke", "DELETE", "/v1/leases/7")
    yield Costly("revoke with long keys", "DELETE", "/v1/leases/10")
    yield Costly("revoke with many locks", "DELETE", f"/v1/leases/{_LEASE_OF_LOCKS}")
    yield _post("try a lock", "/v1/locks/long", ttl="9m")._replace(status=409)
    yield _post("wait for a lock", "/v1/locks/long?wait=1ms", ttl="9m")._replace(status=409)
    yield Costly("leave a queue", "DELETE", f"/v1/locks/long?lease={sizes.leases + sizes.waiters}")
    yield _post("register again", "/v1/services/full", id="1", address="a", ttl="9m")._replace(status=201)
    yield _post("compact", "/v1/compact", revision=revision + sizes.changes)


def _reads(revision: int) -> Iterator[Costly]:
    paths = {
        "list large values": "kv?prefix=big/&limit=1000",
        "list keys of large values": "kv?prefix=big/&limit=1000&keys_only=true",
        "list folders of large values": "kv?limit=1000&delimiter=/",
        "list long keys": "kv?prefix=longer/&limit=1000",
        "count all": "kv?limit=0&count=true",
        "get then": f"kv/k/00001/00000001?revision={revision}",
        "get a large value": "kv/big/0?format=json",
        "leases": "leases",
        "a lease": "leases/7",
        "a lease with long keys": "leases/10",
        "services": "services",
        "instances": "services/full",
        "a lock": "locks/long",
        "a queue": "locks?name=long",
        "locks": "locks",
        "status": "status",
    }
    for query in (
        "",
        "reverse=true",
        "keys_only=true",
        "delimiter=/",
        "delimiter=/&reverse=true",
        "count=true",
    ):
        paths[f"list {query}"] = f"kv?prefix=k/&limit=1000&{query}"
        paths[f"list then {query}"] = f"kv?prefix=k/&limit=1000&revision={revision}&{query}"
    return (Costly(name, "GET", f"/v1/{path}") for name, path in paths.items())


def _batches() -> Iterator[tuple[str, list[Any]]]:
    yield "puts", [{"put": {"key": f"p/{number}", "value": "v"}} for number in range(BATCH)]
    yield "gets", [{"get": {"key": f"p/{number}"}} for number in range(BATCH)]
    yield "deletes", [{"delete": {"key": f"p/{number}"}} for number in range(BATCH)]
    yield "increments", [{"increment": {"key": f"n/{number}"}} for number in range(BATCH)]
    yield "ttls", [{"put": {"key": f"m/{number}", "value": "", "ttl": "9m"}} for number in range(BATCH)]
    puts = [{"put": {"key": f"x/{number}", "value": "v"}} for number in range(_PUTS - 1)]
    yield "transactions", [{"txn": {"then": puts}}] * 10
    yield "long values", [{"put": {"key": f"v/{number}", "value": "v" * 15_000}} for number in range(100)]
    small = [{"get": {"key": "none"}}] * 493
    yield "large reads", [*({"get": {"key": f"big/{number}"}} for number in range(7)), *small] * 20
    yield "ranges", [{"get": {"prefix": "k/", "limit": 4}}] * 500


def _transactions(sizes: Sizes) -> Iterator[Costly]:
    def txn(name: str, then: list[Any]) -> Costly:
        return _post(f"txn of {name}", "/v1/txn", then=then)

    compare = {"key": "k/", "end": "k0", "target": "version", "op": ">", "value": 0}
    yield Costly("txn of compares", "POST", "/v1/txn", msgspec.json.encode({"if": [compare] * 2}))
    yield txn("reads", [{"get": {"prefix": "k/", "limit": 1_000}}] * (LIMITS.max_read_items // 1_000))
    yield txn("large reads", [{"get": {"prefix": "big/", "limit": 7}}])

    def puts(count: int, size_bytes: int, **more: str) -> list[Any]:
        keys = [f"{sizes.key(number).decode()}/{size_bytes}" for number in range(count)]
        return [{"put": {"key": key, "value": "v" * size_bytes, **more}} for key in keys]

    yield txn("puts", puts(_PUTS, 1))
    # The new keys are far apart, so each of these has to sort a part of the store.
    ranges = [{"get": {"prefix": f"k/{7 * number:05}/", "limit": 1}} for number in range(_RANGES)]
    yield txn("ranges", ranges)
    yield txn("ttls", puts(_PUTS * _PUT // (_PUT + LEASE_GRANT_COST), 2, ttl="9m"))
    yield txn("gets", [{"get": {"key": sizes.key(n).decode()}} for n in range(LIMITS.max_txn_operations)])
    yield txn("large puts", puts(2, 780_000))
    yield txn("many large puts", puts(_LARGE_PUTS, 1_550_000 // _LARGE_PUTS))
    yield txn("puts and large reads", [*puts(_PUTS - 10, 3), {"get": {"prefix": "big/", "limit": 7}}])


def of_etcd(sizes: Sizes, transport: str) -> Iterator[Costly]:
    """Yield the etcd API requests as JSON. Each ``transport`` ("json" or "grpc") changes different keys."""

    def call(name: str, path: str, **fields: Any) -> Costly:
        return _post(f"{transport}: {name}", f"/v3/{path}", **fields)

    def put(key: bytes, size_bytes: int) -> dict[str, str]:
        return {"key": _text(key + transport.encode()), "value": _text(b"v" * size_bytes)}

    is_json = transport == "json"
    yield call("range", "kv/range", **_prefix(b"k/000"))
    yield call("sorted range", "kv/range", **_prefix(b"k/000"), sort_target="MOD", sort_order="DESCEND")
    yield call("range of large values", "kv/range", **_prefix(b"big/"), limit=16)
    yield call("range of all keys", "kv/range", **_prefix(b"k/"), limit=sizes.keys // 5, keys_only=True)
    yield call(
        "the newest of all", "kv/range", **_prefix(b"k/"), limit=9, sort_target="MOD", sort_order="DESCEND"
    )
    yield call("count all", "kv/range", **_prefix(b"k/"), count_only=True)
    yield call("put a large value", "kv/put", **put(b"large", 1_570_000))
    gets = [{"request_range": {"key": _text(sizes.key(n))}} for n in range(LIMITS.max_txn_operations)]
    yield call("txn of gets", "kv/txn", success=gets)
    for name, count, size_bytes in (
        ("puts", _PUTS, 1),
        ("large puts", _LARGE_PUTS, 1_550_000 // _LARGE_PUTS),
    ):
        puts = [{"request_put": put(b"%b/%d" % (sizes.key(n), size_bytes), size_bytes)} for n in range(count)]
        yield call(f"txn of {name}", "kv/txn", success=puts)
    rows = (SHORT_COMMAND_COST - 2 * RANGE_COST - 4 * OPERATION_COST) // (ROW_VISIT_COST + ROW_FETCH_COST)
    range_operation = {"request_range": _prefix(b"ttl/") | {"limit": rows}}
    yield call(
        "txn that writes and reads", "kv/txn", success=[{"request_put": put(b"one", 1)}, range_operation]
    )
    yield call("delete a prefix", "kv/deleterange", **_prefix(b"k/001%d" % is_json))
    first, *_, end = sorted(b"ttl/%d" % n for n in range(sizes.leases))[is_json * _DELETED :][: _DELETED + 1]
    key_range = {"key": _text(first), "range_end": _text(end)}
    yield call("delete in one revision", "kv/deleterange", **key_range)
    yield call("delete and return", "kv/deleterange", **_prefix(b"k/002%d" % is_json), prev_kv=True)
    yield call("a lease", "lease/timetolive", ID=8 if is_json else 9, keys=True)
    yield call("hash", "maintenance/hashkv")
    yield call("leases", "lease/leases")
    yield call("revoke", "lease/revoke", ID=8 if is_json else 9)


def at_the_end() -> Iterator[Costly]:
    """Yield the requests to send last, which free a lot of memory."""
    yield Costly("delete large values", "DELETE", "/v1/kv?prefix=big/")
    for start in range(0, MAX_CHANGES + 2 * BATCH, BATCH):  # evict the deletion from the history
        puts = [{"put": {"key": f"last/{number}", "value": ""}} for number in range(start, start + BATCH)]
        yield _post("batch after deleting large values", "/v1/batch", ops=puts)


def _post(name: str, path: str, **document: Any) -> Costly:
    return Costly(name, "POST", path, msgspec.json.encode(document))


def _prefix(prefix: bytes) -> dict[str, Any]:
    return {"key": _text(prefix), "range_end": _text(prefix_end(prefix) or b"\0")}


def _text(data: bytes) -> str:
    return b64encode(data).decode()
