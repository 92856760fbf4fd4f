"""Finding the keys that pin their shards to the home cluster.

A key *pins* its shard, which prevents it from moving, if the key is attached to a lease that predates
sharding. Such a lease may have keys in many shards, so it can't move with any of them.
"""

from collections.abc import Iterator
from typing import NamedTuple

from raftkv.state_machine.engine.sharding.state import StateForSharding
from raftkv.state_machine.store.locks import ELECTION, LOCK, SERVICE, shard_of_stored_key
from raftkv.state_machine.store.row import format_stored_key

MAX_LISTED_PINS = 10
_MAX_NAME_BYTES = 200
_KINDS_BY_PREFIX = {LOCK: "lock", ELECTION: "election", SERVICE: "service"}


class ShardPinSummary(NamedTuple):
    """The number of keys that pin a shard, and (kind, name, lease, ttl_ms) of the first few."""

    pin_count: int
    pins: list[tuple[str, str, int, int]]


def collect_pins(state: StateForSharding, pinned_shards: dict[int, ShardPinSummary]) -> Iterator[None]:
    """Add all pins to ``pinned_shards``, in lease id order. In an unsharded store, every lease is included.

    The generator yields wherever the caller may suspend the scan. The state may change while it is suspended.
    """
    for lease_id, _ in state.leases.iter_snapshot():
        if state.shards is not None and lease_id >= state.shards.first_sharded_lease_id:
            # This lease and all later leases were created after sharding.
            return
        yield
        if (lease := state.leases.get(lease_id)) is None:
            continue
        for key in state.store.list_leased_keys(lease_id):
            if (shard := shard_of_stored_key(key)) is not None:
                count, pins = pinned_shards.get(shard, (0, []))
                if count < MAX_LISTED_PINS:
                    kind, name = _describe_key(key)
                    pins.append((kind, name, lease_id, lease.ttl_ms))
                pinned_shards[shard] = ShardPinSummary(count + 1, pins)
            yield


def _describe_key(key: bytes) -> tuple[str, str]:
    """Return a key's kind (such as "lock" or "key") and its truncated name, for display."""
    for prefix, kind in _KINDS_BY_PREFIX.items():
        if key.startswith(prefix):
            # Such a key has the form ``prefix NAME NUL SUFFIX``.
            name = key.removeprefix(prefix).partition(b"\0")[0]
            return kind, format_stored_key(name[:_MAX_NAME_BYTES])
    return "key", format_stored_key(key[:_MAX_NAME_BYTES])
