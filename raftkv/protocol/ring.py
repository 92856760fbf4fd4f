"""Placement: mapping keys to shards, and assigning shards to the Raft groups that store them.

A hash ring of 2^32 points is divided into 256 equal arcs, the *shards*. A key's position on the ring is the
CRC-32 of its hash tag. This needs only integer arithmetic, so clients in all languages compute the same shard
(``docs/reference/shard-vectors.json`` has examples).

Consistent hashing (Karger et al., 1997, https://doi.org/10.1145/258533.258660) guarantees that when a group
joins or leaves, only the shards that it gains or loses move. Here, an explicit owner table provides that
guarantee: ``balance_shards`` reassigns as few shards as possible, and distributes them more evenly than
hashing the groups onto the ring would.
"""

import zlib
from collections import Counter
from collections.abc import Sequence

SHARDS = 256
# Every request searches its key for this byte. Searching for an int is eight times as fast as for b"{".
_OPENING_BRACE = ord("{")


def extract_hash_tag(key: bytes) -> bytes:
    """Return the key's hash tag. Keys with the same tag are in the same shard.

    The tag is the part between the first ``{`` and the next ``}``, or the whole key if that part is missing
    or empty. This is the rule of Redis Cluster:
    https://redis.io/docs/latest/operate/oss_and_stack/reference/cluster-spec/
    """
    _, _, rest = key.partition(b"{")
    tag, closing_brace, _ = rest.partition(b"}")
    return tag if tag and closing_brace else key


def shard_of_key(key: bytes, shards: int = SHARDS) -> int:
    """Return the key's zero-based shard number, on a ring that is divided into ``shards`` arcs."""
    tag = extract_hash_tag(key) if _OPENING_BRACE in key else key
    # Scale the 32-bit hash to the range [0, shards).
    return (zlib.crc32(tag) * shards) >> 32


def balance_shards(owners: Sequence[str], groups: Sequence[str]) -> list[str]:
    """Distribute the shards evenly among ``groups``, and return the new owner of each shard.

    The groups' shard counts differ by at most one, and no other even distribution moves fewer shards.

    ``owners`` holds each shard's current owner. A shard counts as unowned if its owner is "" or not in
    ``groups``. If ``groups`` is empty, every new owner is "". The order of ``groups`` doesn't matter.
    """
    shard_counts = Counter(owners)
    # If the shards don't divide evenly, the groups that currently own the most get one extra shard.
    ranked = sorted(set(groups), key=lambda group: (-shard_counts[group], group))
    if not ranked:
        return [""] * len(owners)
    share, remainder = divmod(len(owners), len(ranked))
    free_slots = {group: share + 1 if rank < remainder else share for rank, group in enumerate(ranked)}
    # Leave each shard with its owner while that group has free slots, and then hand out the other shards.
    retained_owners = []
    for owner in owners:
        stays = free_slots.get(owner, 0) > 0
        retained_owners.append(owner if stays else "")
        if stays:
            free_slots[owner] -= 1
    recipients = (group for group in sorted(free_slots) for _ in range(free_slots[group]))
    return [owner or next(recipients) for owner in retained_owners]
