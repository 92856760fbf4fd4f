"""Idempotency keys that users set, here called *tokens*: the stored results of commands that may be retried
through any node.

The result for a token is stored for ``KEPT_MS`` of cluster time. When there is no space left, new tokens are
rejected; none is ever evicted early. A *fingerprint* of the command is stored, too, to detect a token that is
reused for another command. ``client_tokens`` has the tokens that clients add automatically.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

from raftkv.kv.results import Reason

KEPT_MS = 3_600_000
MAX_BYTES = 32 << 20  # some 120,000 tokens of 32 characters with small results
_ENTRY_BYTES = 200
_FORGOTTEN = 1_000  # removed per call


class StoredResult(NamedTuple):
    time_ms: int  # when the command was applied
    fingerprint: bytes
    result: bytes

    @property
    def size_bytes(self) -> int:
        """The approximate memory use."""
        return len(self.fingerprint) + len(self.result) + _ENTRY_BYTES


class TokenRejected(NamedTuple):
    """Why a command with a new token isn't applied."""

    reason: Reason
    detail: str


class Tokens:
    """Ordered by the time at which they were added. Only those of a shard that has moved here are older."""

    def __init__(self) -> None:
        # NB: not a dict, where finding the first element is slow after many deletions at the front.
        self._outcomes: OrderedDict[str, StoredResult] = OrderedDict()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._outcomes)

    def look_up(self, token: str, time_ms: int) -> StoredResult | TokenRejected | None:
        """The stored result. None: the token is new; apply the command and ``add`` its result."""
        self._forget(time_ms)
        known = self._outcomes.get(token)
        if known is not None and known.time_ms + KEPT_MS <= time_ms:
            self._remove(token)
            known = None
        if known is not None or self._bytes < MAX_BYTES:
            return known
        oldest = next(iter(self._outcomes.values()))
        minutes = max(1, round((oldest.time_ms + KEPT_MS - time_ms) / 60_000))
        return TokenRejected(
            Reason.TOO_MANY_KEYS,
            f"too many idempotency keys: {len(self)} are stored, for an hour each, and the oldest expires in "
            f"about {minutes} min. Retry later, or send the request without a key",
        )

    def get(self, token: str) -> StoredResult | None:
        return self._outcomes.get(token)

    def add(self, token: str, outcome: StoredResult) -> None:
        """Store the result for ``token``, which must be new."""
        self._outcomes[token] = outcome
        self._bytes += len(token) + outcome.size_bytes

    def merge(self, token: str, outcome: StoredResult) -> None:
        """Store a result from another group, unless there is a newer one."""
        known = self._outcomes.get(token)
        if known is not None:
            if known.time_ms >= outcome.time_ms:
                return
            self._remove(token)
        self.add(token, outcome)

    def _remove(self, token: str) -> None:
        self._bytes -= len(token) + self._outcomes.pop(token).size_bytes

    def _forget(self, time_ms: int) -> None:
        """Remove tokens that have expired at ``time_ms``, a few at a time: more than are added meanwhile."""
        for _ in range(_FORGOTTEN):
            oldest = next(iter(self._outcomes.values()), None)
            if oldest is None or oldest.time_ms + KEPT_MS > time_ms:
                return
            self._remove(next(iter(self._outcomes)))

    def rows(self) -> list[tuple[str, StoredResult]]:
        """A copy of all tokens, in order."""
        return list(self._outcomes.items())
