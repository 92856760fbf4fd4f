"""Conversion between Unix time and revisions, the numbers that count a store's changes.

A cluster that is restored from a backup must not reuse revisions, so by default its first revision is a
timestamp, which grows faster than any cluster can write. Nodes encode the timestamp, and clients decode it.
"""

_EPOCH_S = 1_767_225_600  # 2026-01-01 UTC

# As a timestamp, this is in April 2026, before the first release. A smaller first revision therefore isn't a
# valid timestamp. It may come from ``--bump-revision``, for example.
_MIN_TIMESTAMP_REVISION = 10**13


def revision_from_time(unix_s: float) -> int:
    """Return the number of microseconds since the start of 2026 (UTC)."""
    return int((unix_s - _EPOCH_S) * 1_000_000)


def time_from_revision(revision: int) -> float | None:
    """Return the Unix time that ``revision`` encodes, or None if it is too small to be a timestamp."""
    if revision < _MIN_TIMESTAMP_REVISION:
        return None
    return _EPOCH_S + revision / 1_000_000
