"""The one rule for the errors of everything that lasts: views, watches, workers, schedules, campaigns,
registrations, members of partitions, and waits for a lock.

- Until it has started, a refusal is raised. It is probably a mistake, which the program should see at once.
- Once it has started, it outlasts every error that someone can take back. That includes outages, expired
  tokens, changed roles, lowered limits, and the answers of a misconfigured proxy.
- Only an error that says that the request itself is wrong ends it, and only if there is a caller to tell.
- It is never silent: the error is logged, and is in the client's ``background_errors`` until it has passed.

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
_TRANSIENT_BACKOFF_S = (0.2, 2.0)
_REJECTION_BACKOFF_S = (0.5, 5.0)


class RetryState:
    """The errors of one thing that lasts. At the end of its ``with`` block, it leaves ``current``.

    Attributes:
        what: Its name in the log, such as "the view 'config/'".
        has_started: Whether the cluster has once accepted all that it needs.
        waits_at_start: Whether it outlasts temporary errors even before it has started.
        deadline: The time after which it makes no further attempt.
    """

    def __init__(self, what: str, now: Callable[[], float], current: dict[RetryState, RaftkvError]) -> None:
        """``current`` is shared by all that belong to one client, and has their latest errors."""
        self.description = what
        self.has_started = self.retries_at_startup = False
        self.deadline = inf
        self._now = now
        self._background_errors = current
        self._failures = 0
        # The errors with these codes were logged since the last success.
        self._logged_codes: set[str] = set()

    @property
    def is_healthy(self) -> bool:
        """Whether it has started, and has had no error since its last success."""
        return self.has_started and not self._failures

    def record_success(self) -> None:
        """Records that it works, for the first time or again."""
        self.has_started = True
        if self._failures:
            logger.info("The errors of %s have passed", self.description)
            self.clear()

    def backoff_or_raise(self, error: RaftkvError) -> float:
        """Returns the pause before the next attempt, in seconds. Raises ``error`` if there is to be none."""
        may_pass = (
            not is_permanent(error) if self.has_started else self.retries_at_startup and is_transient(error)
        )
        left_s = self.deadline - self._now()
        if not may_pass or left_s <= 0:
            raise error
        return min(left_s, self.record_failure(error))

    def record_failure(self, error: RaftkvError) -> float:
        """Like ``backoff_or_raise``, for a task in the background: it has no caller to tell, so it never gives up."""
        self._background_errors[self] = error
        self._failures += 1
        if error.code not in self._logged_codes:
            self._logged_codes.add(error.code)
            logger.warning("Trying again for %s, after an error: %s", self.description, error)
        return compute_backoff_s(
            self._failures, *(_TRANSIENT_BACKOFF_S if is_transient(error) else _REJECTION_BACKOFF_S)
        )

    def clear(self) -> None:
        """Forgets the errors."""
        self._background_errors.pop(self, None)
        self._failures = 0
        self._logged_codes.clear()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.clear()


def is_transient(error: RaftkvError) -> bool:
    """Whether the error passes by itself, or with a new lease or new data.

    A proxy's 502 does, but its 403 or 404 is a refusal.
    """
    ended = LeaseLost | NoSuchLease | NotHolder | RevisionCompacted
    return isinstance(error, ended) or error.status >= TooManyRequests.status


def is_permanent(error: RaftkvError) -> bool:
    """Whether the program must act: its request is wrong, its wait is over, or its cluster was replaced."""
    return isinstance(error, BadRequest | CrossShard | FutureRevision | LockHeld | WrongCluster)


def compute_backoff_s(failures: int, initial_s: float = 1.0, max_s: float = 60.0) -> float:
    """Returns the delay after consecutive failures. It doubles from ``first_s``, with up to 25% of jitter."""
    jitter = random.uniform(0.75, 1.0)  # noqa: S311
    return min(max_s, initial_s * 2.0 ** min(failures - 1, 64)) * jitter
