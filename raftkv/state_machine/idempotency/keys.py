"""Idempotency keys that users set: the stored results of commands that may be retried through any node.

The result for a key is stored for ``RETENTION_MS`` of cluster time. When there is no space left, new keys are
rejected; none is ever evicted early. A *fingerprint* of the command is stored, too, to detect a key that is
reused for another command. ``numbered_keys.py`` has the keys that clients add automatically.

Each user has keys of its own, and a share of the space (``fair_share``). So both tables store a key under a
*name* that begins with its user.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container

from raftkv.state_machine.commands.results import RejectionCode, RejectionReason
from raftkv.state_machine.idempotency.stored_result import StoredResult
from raftkv.state_machine.store.fair_share import NO_USER, FairShareQuota, format_share_exhausted

RETENTION_MS = 3_600_000
# This is enough for about 120,000 keys of 32 characters with small results.
MAX_BYTES = 32 << 20
# One call of ``_evict_expired`` removes at most this many keys.
_EVICTION_BATCH_SIZE = 1_000
# This separates the user from the key in a name. Keys are printable, so they can't contain it.
_USER_SEPARATOR = "\n"


def resolve_scoped_key(table: Container[str], shares: FairShareQuota, user: str, key: str) -> str:
    """Returns the name under which ``user``'s key is stored in ``table``, or will be stored.

    Credentials may have become required, or optional, between a request and its retry. So a key without a
    user also matches a key with one. That reveals no secret: without credentials, everything is permitted.
    """
    own = _make_scoped_key(user, key)
    if own in table:
        return own
    for other in shares.users() if user == NO_USER else [NO_USER]:
        if (name := _make_scoped_key(other, key)) in table:
            return name
    return own


def _make_scoped_key(user: str, key: str) -> str:
    return key if user == NO_USER else user + _USER_SEPARATOR + key


def parse_user(name: str) -> str:
    return name.rpartition(_USER_SEPARATOR)[0]


class IdempotencyTable:
    """The results of recent writes by the name of their idempotency key, in insertion order.

    That is also the order of their times, except for the results of a shard that has moved here.
    """

    def __init__(self) -> None:
        # This isn't a plain dict, where finding the first element is slow after many deletions at the front.
        self._results: OrderedDict[str, StoredResult] = OrderedDict()
        self._bytes_by_user = FairShareQuota()

    def __len__(self) -> int:
        return len(self._results)

    def scope_key(self, user: str, key: str) -> str:
        """Returns the name of ``user``'s key, which the other methods take."""
        return resolve_scoped_key(self._results, self._bytes_by_user, user, key)

    def look_up(self, name: str, time_ms: int) -> StoredResult | RejectionReason | None:
        """Returns the stored result, or an objection if there is no room for a new key.

        None means that the key is new: apply the command, and ``add`` its result.
        """
        self._evict_expired(time_ms)
        known = self._results.get(name)
        user = parse_user(name)
        if known is not None and known.time_ms + RETENTION_MS <= time_ms:
            self._remove(name)
            known = None
        if known is not None or self._bytes_by_user.has_capacity(user, MAX_BYTES):
            return known
        if self._bytes_by_user[user]:
            why = f"{format_share_exhausted(user, 'space for them')}. Each is stored for an hour"
        else:
            oldest = next(iter(self._results.values()))
            minutes = max(1, round((oldest.time_ms + RETENTION_MS - time_ms) / 60_000))
            why = f"{len(self)} are stored, for an hour each, and the oldest expires in about {minutes} min"
        detail = f"too many idempotency keys: {why}. Retry later, or send the request without a key"
        return RejectionReason(RejectionCode.TOO_MANY_KEYS, detail)

    def get(self, name: str) -> StoredResult | None:
        return self._results.get(name)

    def add(self, name: str, outcome: StoredResult) -> None:
        """Store a result, or join it with the result that is already stored: see ``StoredResult.merge``."""
        if (known := self._results.get(name)) is not None:
            self._bytes_by_user.add(parse_user(name), -len(name) - known.size_bytes)
            outcome = known.merge(outcome)
        self._results[name] = outcome
        self._bytes_by_user.add(parse_user(name), len(name) + outcome.size_bytes)

    def merge(self, name: str, outcome: StoredResult) -> None:
        """Store a result from another group. If a result is already stored, the newer of the two counts."""
        if name in self._results:
            older, outcome = sorted([outcome, self._remove(name)], key=lambda each: each.time_ms)
            if outcome.time_ms < older.time_ms + RETENTION_MS:
                outcome = outcome.merge(older)
        self.add(name, outcome)

    def _remove(self, name: str) -> StoredResult:
        outcome = self._results.pop(name)
        self._bytes_by_user.add(parse_user(name), -len(name) - outcome.size_bytes)
        return outcome

    def _evict_expired(self, time_ms: int) -> None:
        """Remove keys that have expired at ``time_ms``, a few at a time: more than are added meanwhile."""
        for _ in range(_EVICTION_BATCH_SIZE):
            oldest = next(iter(self._results.values()), None)
            if oldest is None or oldest.time_ms + RETENTION_MS > time_ms:
                return
            self._remove(next(iter(self._results)))

    def export_rows(self) -> list[tuple[str, StoredResult]]:
        """Returns a copy of all names with their results, in order."""
        return list(self._results.items())
