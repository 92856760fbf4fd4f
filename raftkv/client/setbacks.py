"""The one rule for the errors of everything that lasts: views, watches, workers, schedules, campaigns,
registrations, members of partitions, and waits for a lock.

- Until it has started, a refusal is raised. It is probably a mistake, which the program should see at once.
- Once it has started, it outlasts every error that someone can take back. That includes outages, expired
  tokens, changed roles, lowered limits, and the answers of a misconfigured proxy.
- Only an error that says that the request itself is wrong ends it, and only if there is a caller to tell.
- It is never silent: the error is logged, and is in the client's ``setbacks`` until it has passed.

Leases aren't extended by any of this. One that can't be renewed is lost at its TTL.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from math import inf
from typing import Self

from raftkv.client.logs import logger
from raftkv.errors import (
    BadRequest,
    CrossShard,
    FutureRevision,
    LeaseLost,
    LockHeld,
    NoSuchLease,
    NotHolder,
    RaftkvError,
    RevisionCompacted,
    TooManyRequests,
    WrongCluster,
)

# These are the first and the longest pause. A refusal gets longer ones, because a person must correct it.
_PAUSES_S = (0.2, 2.0)
_REFUSED_PAUSES_S = (0.5, 5.0)


class Setbacks:
    """The errors of one thing that lasts. At the end of its ``with`` block, it leaves ``current``.

    Attributes:
        what: Its name in the log, such as "the view 'config/'".
        has_started: Whether the cluster has once accepted all that it needs.
        waits_at_start: Whether it outlasts temporary errors even before it has started.
        deadline: The time after which it makes no further attempt.
    """

    def __init__(self, what: str, now: Callable[[], float], current: dict[Setbacks, RaftkvError]) -> None:
        """``current`` is shared by all that belong to one client, and has their latest errors."""
        self.what = what
        self.has_started = self.waits_at_start = False
        self.deadline = inf
        self._now = now
        self._current = current
        self._failures = 0
        # The errors with these codes were logged since the last success.
        self._logged: set[str] = set()

    @property
    def is_well(self) -> bool:
        """Whether it has started, and has had no error since its last success."""
        return self.has_started and not self._failures

    def succeeded(self) -> None:
        """Records that it works, for the first time or again."""
        self.has_started = True
        if self._failures:
            logger.info("The errors of %s have passed", self.what)
            self.clear()

    def outlast(self, error: RaftkvError) -> float:
        """Returns the pause before the next attempt, in seconds. Raises ``error`` if there is to be none."""
        may_pass = not is_final(error) if self.has_started else self.waits_at_start and is_temporary(error)
        left_s = self.deadline - self._now()
        if not may_pass or left_s <= 0:
            raise error
        return min(left_s, self.note(error))

    def note(self, error: RaftkvError) -> float:
        """Like ``outlast``, for a task in the background: it has no caller to tell, so it never gives up."""
        self._current[self] = error
        self._failures += 1
        if error.code not in self._logged:
            self._logged.add(error.code)
            logger.warning("Trying again for %s, after an error: %s", self.what, error)
        return backoff_s(self._failures, *(_PAUSES_S if is_temporary(error) else _REFUSED_PAUSES_S))

    def clear(self) -> None:
        """Forgets the errors."""
        self._current.pop(self, None)
        self._failures = 0
        self._logged.clear()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.clear()


def is_temporary(error: RaftkvError) -> bool:
    """Whether the error passes by itself, or with a new lease or new data.

    A proxy's 502 does, but its 403 or 404 is a refusal.
    """
    ended = LeaseLost | NoSuchLease | NotHolder | RevisionCompacted
    return isinstance(error, ended) or error.status >= TooManyRequests.status


def is_final(error: RaftkvError) -> bool:
    """Whether the program must act: its request is wrong, its wait is over, or its cluster was replaced."""
    return isinstance(error, BadRequest | CrossShard | FutureRevision | LockHeld | WrongCluster)


def backoff_s(failures: int, first_s: float = 1.0, longest_s: float = 60.0) -> float:
    """Returns the delay after consecutive failures. It doubles from ``first_s``, with up to 25% of jitter."""
    jitter = random.uniform(0.75, 1.0)  # noqa: S311
    return min(longest_s, first_s * 2.0 ** min(failures - 1, 64)) * jitter
