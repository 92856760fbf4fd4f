"""The table of user-supplied idempotency keys, which make a command safe to retry through any node.

A key's result is retained for ``RETENTION_MS``. All times are in cluster time. When the table is full, new
keys are rejected; keys are never evicted early. A *fingerprint* of the command is stored with the result, to
detect a key that is reused for a different command. Keys that clients generate automatically are in
``numbered_keys.py``.

Each user has a separate key namespace and a share of the capacity (``FairShareQuota``), so the tables of both
modules are indexed by *scoped keys*: keys prefixed with the user's name.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container

from raftkv.state_machine.commands.results import RejectionCode, RejectionReason
from raftkv.state_machine.idempotency.stored_result import StoredResult
from raftkv.state_machine.store.fair_share import NO_USER, FairShareQuota, format_share_exhausted_message

RETENTION_MS = 3_600_000
# Enough for about 120,000 keys of 32 characters with small results.
MAX_BYTES = 32 << 20
_MAX_EVICTIONS_PER_CALL = 1_000
# Separates the user from the key in a scoped key. Keys are printable, so they can't contain it.
_USER_SEPARATOR = "\n"


def resolve_scoped_key(table: Container[str], quota: FairShareQuota, user: str, key: str) -> str:
    """Return the scoped key under which ``user``'s key is, or will be, stored in ``table``.

    Authentication may be enabled or disabled between a request and its retry, so a key without a user and the
    same key with a user match each other. This leaks nothing, because everything is permitted while
    authentication is disabled.
    """
    scoped_key = _make_scoped_key(user, key)
    if scoped_key in table:
        return scoped_key
    # ``NO_USER`` means that authentication is disabled. Then try every user that has keys in the table.
    fallback_users = quota.users() if user == NO_USER else [NO_USER]
    for fallback_user in fallback_users:
        if (fallback_key := _make_scoped_key(fallback_user, key)) in table:
            return fallback_key
    return scoped_key


def _make_scoped_key(user: str, key: str) -> str:
    return key if user == NO_USER else user + _USER_SEPARATOR + key


def user_of_scoped_key(scoped_key: str) -> str:
    """Return the user of a scoped key, or ``NO_USER`` if it has none."""
    return scoped_key.rpartition(_USER_SEPARATOR)[0]


class IdempotencyTable:
    """The results of recent writes, indexed by scoped idempotency key.

    Results are in insertion order, which is also chronological, except for results that arrived with a moved
    shard.
    """

    def __init__(self) -> None:
        # In a plain dict, finding the first element would be slow after many deletions at the front.
        self._results: OrderedDict[str, StoredResult] = OrderedDict()
        self._bytes_by_user = FairShareQuota()

    def __len__(self) -> int:
        return len(self._results)

    @property
    def size_bytes(self) -> int:
        """The size that counts towards ``MAX_BYTES``. It includes expired keys that aren't evicted yet."""
        return self._bytes_by_user.total_usage

    def scope_key(self, user: str, key: str) -> str:
        """Return the scoped key that the other methods expect for ``user``'s key."""
        return resolve_scoped_key(self._results, self._bytes_by_user, user, key)

    def admit_write(self, scoped_key: str, time_ms: int) -> StoredResult | RejectionReason | None:
        """Evict expired keys, and decide how to handle a command with this key. Return one of:

        - The stored result, if the command is a retry.
        - None, if the key is new. The caller should apply the command, and ``add`` its result.
        - A rejection reason, if the key is new but there is no capacity for it.
        """
        self._evict_expired(time_ms)
        stored = self._results.get(scoped_key)
        user = user_of_scoped_key(scoped_key)
        if stored is not None and stored.time_ms + RETENTION_MS <= time_ms:
            self._remove(scoped_key)
            stored = None
        if stored is not None or self._bytes_by_user.has_capacity(user, MAX_BYTES):
            return stored
        if self._bytes_by_user[user]:
            reason = f"{format_share_exhausted_message(user, 'space for them')}. Each is stored for an hour"
        else:
            oldest = next(iter(self._results.values()))
            minutes = max(1, round((oldest.time_ms + RETENTION_MS - time_ms) / 60_000))
            reason = (
                f"{len(self)} are stored, for an hour each, and the oldest expires in about {minutes} min"
            )
        detail = f"too many idempotency keys: {reason}. Retry later, or send the request without a key"
        return RejectionReason(RejectionCode.TOO_MANY_IDEMPOTENCY_KEYS, detail)

    def get(self, scoped_key: str) -> StoredResult | None:
        """Return the key's result, even if it has expired."""
        return self._results.get(scoped_key)

    def add(self, scoped_key: str, result: StoredResult) -> None:
        """Store a command's result.

        A batch that spans shards is applied in parts under one key, so the result may extend an existing one.
        """
        if (existing := self._results.get(scoped_key)) is not None:
            self._bytes_by_user.add(user_of_scoped_key(scoped_key), -len(scoped_key) - existing.size_bytes)
            result = existing.merge(result)
        self._results[scoped_key] = result
        self._bytes_by_user.add(user_of_scoped_key(scoped_key), len(scoped_key) + result.size_bytes)

    def import_result(self, scoped_key: str, result: StoredResult) -> None:
        """Store a result that arrived with a moved shard.

        If the key already has a result, the newer takes precedence. If both are parts of one batch, they are
        combined, unless the older had expired by then.
        """
        if scoped_key in self._results:
            existing = self._remove(scoped_key)
            older, newer = sorted([result, existing], key=lambda stored: stored.time_ms)
            had_older_expired = older.time_ms + RETENTION_MS <= newer.time_ms
            result = newer if had_older_expired else newer.merge(older)
        self.add(scoped_key, result)

    def _remove(self, scoped_key: str) -> StoredResult:
        result = self._results.pop(scoped_key)
        self._bytes_by_user.add(user_of_scoped_key(scoped_key), -len(scoped_key) - result.size_bytes)
        return result

    def _evict_expired(self, time_ms: int) -> None:
        """Remove a limited number of expired keys. The limit is high enough to outpace insertion."""
        for _ in range(_MAX_EVICTIONS_PER_CALL):
            oldest = next(iter(self._results.values()), None)
            if oldest is None or oldest.time_ms + RETENTION_MS > time_ms:
                return
            self._remove(next(iter(self._results)))

    def export_results(self) -> list[tuple[str, StoredResult]]:
        """Return a copy of all (scoped key, result) pairs, in insertion order."""
        return list(self._results.items())
