"""Finds the keys that pin their shards in the home cluster, because their leases predate the sharding."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from raftkv.state_machine.engine.state import MachineState
from raftkv.state_machine.store.locks import ELECTION, LOCK, SERVICE, shard_of_row
from raftkv.state_machine.store.row import format_stored_key

MAX_LISTED_PINS = 10
_MAX_NAME_BYTES = 200
_KINDS_BY_PREFIX = {LOCK: "lock", ELECTION: "election", SERVICE: "service"}


class PinnedShard(NamedTuple):
    """The number of keys that pin a shard, and (kind, name, lease, ttl_ms) of the first few."""

    pin_count: int
    pins: list[tuple[str, str, int, int]]


def collect_pins(state: MachineState, shards: dict[int, PinnedShard]) -> Iterator[None]:
    """Fill ``shards``, in the order of the leases' ids. In an unsharded store, every lease counts.

    Yields wherever the caller may pause. The state may change meanwhile.
    """
    for lease_id, _ in state.leases.rows():
        if state.shards is not None and lease_id >= state.shards.first_lease:
            return
        yield
        if (lease := state.leases.get(lease_id)) is None:
            continue
        for key in state.store.list_leased_keys(lease_id):
            if (shard := shard_of_row(key)) is not None:
                count, pins = shards.get(shard, (0, []))
                if count < MAX_LISTED_PINS:
                    pins.append((*_describe_key(key), lease_id, lease.ttl_ms))
                shards[shard] = PinnedShard(count + 1, pins)
            yield


def _describe_key(key: bytes) -> tuple[str, str]:
    for prefix, kind in _KINDS_BY_PREFIX.items():
        if key.startswith(prefix):
            name = key.removeprefix(prefix).partition(b"\0")[0]
            return kind, format_stored_key(name[:_MAX_NAME_BYTES])
    return "key", format_stored_key(key[:_MAX_NAME_BYTES])
