"""What keys and leases count towards the storage quota. Nodes enforce it, and ``raftkv du`` reports it."""

# The memory used per key, in addition to the bytes of the key and its row (the stored value and metadata).
KEY_OVERHEAD_BYTES = 150

# The memory used per lease, including the set of its keys.
LEASE_OVERHEAD_BYTES = 600

# This many keys with a TTL don't pay for their leases in a quota that ``--quota-bytes`` sets.
FREE_KEY_TTLS = 200_000

# The metadata in each row, and in the row of a key with a lease (``state_machine/store/row.py``).
_ROW_HEADER_BYTES = 28
LEASE_ID_BYTES = 8


def count_row_bytes(
    key: bytes, value: bytes = b"", content_type: str | None = None, *, is_leased: bool = False
) -> int:
    """Return the size of a key plus its *row*: the stored value and metadata."""
    metadata_bytes = _ROW_HEADER_BYTES + len((content_type or "").encode()) + LEASE_ID_BYTES * is_leased
    return len(key) + len(value) + metadata_bytes
