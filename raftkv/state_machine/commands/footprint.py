"""``Footprint``, the one description of the keys, ranges, bytes and TTLs that a command may touch.

Permissions, the shard, the quota and the memory for the result all follow from it. It depends only on the
command, and is an upper bound: the store's contents decide how much of it happens.

Each command that contains no others defines ``footprint``. ``nesting.py`` finds those inside the rest.
"""

from msgspec import Struct


class ScannedRange(Struct, frozen=True, gc=False):
    """The keys in ``[start, end)``. An ``end`` of None means no upper bound."""

    start: bytes
    end: bytes | None
    # The most keys that the command returns or deletes, or 0 for all.
    limit: int = 0
    # Whether ``limit`` counts from the end.
    reverse: bool = False


class Footprint(Struct, frozen=True, gc=False):
    """What one command may do. It names a ``key``, a ``key_range``, or neither.

    NB: The shard check applies to log entries. So a change of ``key``, ``key_range``, ``reads``, ``writes``
    or ``lease`` in a released command may need a feature level.
    """

    key: bytes = b""
    key_range: ScannedRange | None = None
    # Whether it needs permission to read these keys, and to write them.
    reads: bool = False
    writes: bool = False
    # Whether its result contains their stored values.
    returns_values: bool = False

    # The bytes from the request that it stores under ``key``, or None if it never creates the key.
    value: bytes | None = None
    content_type: str | None = None
    # The most bytes that it computes, and stores in addition to ``value``.
    computed_bytes: int = 0
    # Whether it frees the old value of ``key``, whatever that is.
    frees_value: bool = False

    # Whether ``key`` keeps its lease although its value is freed.
    keeps_lease: bool = False
    # Whether it gives ``key`` a TTL. Unless it frees the value, it does so only if the key has no lease.
    sets_ttl: bool = False
    # The existing lease to which it attaches keys, or 0.
    lease: int = 0
    # Whether it creates a lease that needs no key.
    grants_lease: bool = False


NO_KEYS = Footprint()
"""For a command that names no key. It may still delete a lease's keys, or import or move keys in bulk."""
