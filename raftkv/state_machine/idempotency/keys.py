"""Idempotency keys that users set: the stored results of commands that may be retried through any node.

The result for a key is stored for ``KEPT_MS`` of cluster time. When there is no space left, new keys are
rejected; none is ever evicted early. A *fingerprint* of the command is stored, too, to detect a key that is
reused for another command. ``numbers.py`` has the keys that clients add automatically.

Each user has keys of its own, and a share of the space (``fair_share``). So both tables store a key under a
*name* that begins with its user.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container

from raftkv.state_machine.commands.results import Objection, Reason
from raftkv.state_machine.idempotency.stored_result import StoredResult
from raftkv.state_machine.store.fair_share import NO_USER, FairShares, share_used_up

KEPT_MS = 3_600_000
# This is enough for about 120,000 keys of 32 characters with small results.
MAX_BYTES = 32 << 20
# One call of ``_forget`` removes at most this many keys.
_FORGOTTEN = 1_000
# This separates the user from the key in a name. Keys are printable, so they can't contain it.
_AFTER_USER = "\n"


def name_in(table: Container[str], shares: FairShares, user: str, key: str) -> str:
    """Returns the name under which ``user``'s key is stored in ``table``, or will be stored.

    Credentials may have become required, or optional, between a request and its retry. So a key without a
    user also matches a key with one. That reveals no secret: without credentials, everything is permitted.
    """
    own = _name(user, key)
    if own in table:
        return own
    for other in shares.users() if user == NO_USER else [NO_USER]:
        if (name := _name(other, key)) in table:
            return name
    return own


def _name(user: str, key: str) -> str:
    return key if user == NO_USER else user + _AFTER_USER + key


def user_of(name: str) -> str:
    return name.rpartition(_AFTER_USER)[0]


class IdempotencyTable:
    """The results of recent writes by the name of their idempotency key, in insertion order.

    That is also the order of their times, except for the results of a shard that has moved here.
    """

    def __init__(self) -> None:
        # This isn't a plain dict, where finding the first element is slow after many deletions at the front.
        self._outcomes: OrderedDict[str, StoredResult] = OrderedDict()
        self._bytes = FairShares()

    def __len__(self) -> int:
        return len(self._outcomes)

    def named(self, user: str, key: str) -> str:
        """Returns the name of ``user``'s key, which the other methods take."""
        return name_in(self._outcomes, self._bytes, user, key)

    def look_up(self, name: str, time_ms: int) -> StoredResult | Objection | None:
        """Returns the stored result, or an objection if there is no room for a new key.

        None means that the key is new: apply the command, and ``add`` its result.
        """
        self._forget(time_ms)
        known = self._outcomes.get(name)
        user = user_of(name)
        if known is not None and known.time_ms + KEPT_MS <= time_ms:
            self._remove(name)
            known = None
        if known is not None or self._bytes.admits(user, MAX_BYTES):
            return known
        if self._bytes[user]:
            why = f"{share_used_up(user, 'space for them')}. Each is stored for an hour"
        else:
            oldest = next(iter(self._outcomes.values()))
            minutes = max(1, round((oldest.time_ms + KEPT_MS - time_ms) / 60_000))
            why = f"{len(self)} are stored, for an hour each, and the oldest expires in about {minutes} min"
        detail = f"too many idempotency keys: {why}. Retry later, or send the request without a key"
        return Objection(Reason.TOO_MANY_KEYS, detail)

    def get(self, name: str) -> StoredResult | None:
        return self._outcomes.get(name)

    def add(self, name: str, outcome: StoredResult) -> None:
        """Store a result, or join it with the result that is already stored: see ``StoredResult.joined``."""
        if (known := self._outcomes.get(name)) is not None:
            self._bytes.add(user_of(name), -len(name) - known.size_bytes)
            outcome = known.joined(outcome)
        self._outcomes[name] = outcome
        self._bytes.add(user_of(name), len(name) + outcome.size_bytes)

    def merge(self, name: str, outcome: StoredResult) -> None:
        """Store a result from another group. If a result is already stored, the newer of the two counts."""
        if name in self._outcomes:
            older, outcome = sorted([outcome, self._remove(name)], key=lambda each: each.time_ms)
            if outcome.time_ms < older.time_ms + KEPT_MS:
                outcome = outcome.joined(older)
        self.add(name, outcome)

    def _remove(self, name: str) -> StoredResult:
        outcome = self._outcomes.pop(name)
        self._bytes.add(user_of(name), -len(name) - outcome.size_bytes)
        return outcome

    def _forget(self, time_ms: int) -> None:
        """Remove keys that have expired at ``time_ms``, a few at a time: more than are added meanwhile."""
        for _ in range(_FORGOTTEN):
            oldest = next(iter(self._outcomes.values()), None)
            if oldest is None or oldest.time_ms + KEPT_MS > time_ms:
                return
            self._remove(next(iter(self._outcomes)))

    def rows(self) -> list[tuple[str, StoredResult]]:
        """Returns a copy of all names with their results, in order."""
        return list(self._outcomes.items())
