"""Placement: which shard a key belongs to, and which group owns each shard.

A ring of 2^32 points is divided into 256 equal arcs, the *shards*. A key is at the point of its tag's CRC-32.
That takes only integer arithmetic, so clients in all languages compute the same shard
(``docs/reference/shard-vectors.json`` has examples).

Consistent hashing (Karger et al., 1997, https://doi.org/10.1145/258533.258660) promises that only the shards
of a changed group move. Here, a table of owners keeps that promise: ``balance_shards`` changes as few of them as
possible, and is more even than points chosen by hashes.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Sequence

SHARDS = 256
# Every request looks for this byte, and looking for b"{" would take eight times as long.
_OPENING_BRACE = ord("{")


def extract_hash_tag(key: bytes) -> bytes:
    """The part between the first ``{`` and the next ``}``; the whole key if there is none, or it is empty.
    Keys with the same tag are in the same shard.

    The rule of Redis Cluster: https://redis.io/docs/latest/operate/oss_and_stack/reference/cluster-spec/
    """
    _, _, rest = key.partition(b"{")
    tag, closed, _ = rest.partition(b"}")
    return tag if tag and closed else key


def shard_of_key(key: bytes, shards: int = SHARDS) -> int:
    """Returns the number of the key's shard, from 0, on a ring that is divided into ``shards`` arcs."""
    tag = extract_hash_tag(key) if _OPENING_BRACE in key else key
    return zlib.crc32(tag) * shards >> 32


def balance_shards(owners: Sequence[str], groups: Sequence[str]) -> list[str]:
    """Returns the new owner of each shard.

    The groups' shares differ by at most one shard, and no other even division moves fewer shards.

    ``owners`` has the former owner of each shard. A shard has no owner if that is "" or not in ``groups``.
    Without groups, no shard gets an owner. The order of ``groups`` doesn't matter.
    """
    held = Counter(owners)
    # If the shares can't be equal, the largest groups keep one more shard.
    ranked = sorted(set(groups), key=lambda group: (-held[group], group))
    if not ranked:
        return [""] * len(owners)
    share, more = divmod(len(owners), len(ranked))
    room = {group: share + (rank < more) for rank, group in enumerate(ranked)}
    placed = []
    for owner in owners:
        stays = room.get(owner, 0) > 0
        placed.append(owner if stays else "")
        if stays:
            room[owner] -= 1
    free = (group for group in sorted(room) for _ in range(room[group]))
    return [owner or next(free) for owner in placed]
