"""Retry policy for long-running operations, such as watches, workers and schedules.

Views, election campaigns, service registrations, partition members and lock waits follow the same policy:

- During startup, a rejected request raises, because it usually means a mistake that should surface early.
- After startup, errors that are transient or that an operator can fix are retried with backoff, until the
  operation's deadline if it has one. Examples are outages, expired tokens, changed roles, lowered limits and
  responses from a misconfigured proxy.
- A permanent error, such as an invalid request, ends a started operation, but only if there is a caller to
  raise it to.
- Retried errors are logged, and stay in the client's ``background_errors`` until the operation recovers.

Retrying never extends a lease: a lease that can't be renewed is lost when its TTL expires.
"""

import random
from collections.abc import Callable
from math import inf
from typing import Self

from raftkv.client.logs import logger
from raftkv.client.tracebacks import drop_internal_frames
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

# Initial and maximum backoff. A rejection, which is any error that isn't transient, backs off for longer,
# because a person has to fix its cause.
_TRANSIENT_BACKOFF_S = (0.2, 2.0)
_REJECTION_BACKOFF_S = (0.5, 5.0)

# Caps the exponent of the backoff, which would otherwise overflow a float.
_MAX_DOUBLINGS = 64


class RetryState:
    """The failure count and backoff state of one long-running operation.

    Use it as a context manager, so that its error is removed from ``background_errors`` when it ends.

    Attributes:
        description: The operation's name in log messages, such as "the view 'config/'".
        has_started: Whether startup is complete, meaning that the cluster has accepted the operation once.
        deadline: The ``clock()`` time after which ``next_delay_or_raise`` always raises.
    """

    def __init__(
        self, description: str, clock: Callable[[], float], background_errors: dict[RetryState, RaftkvError]
    ) -> None:
        """``background_errors`` is shared within a client, and maps each operation to its latest error."""
        self.description = description
        self.has_started = False
        self.retries_transient_errors_at_startup = False
        self.deadline = inf
        self._clock = clock
        self._background_errors = background_errors
        self._consecutive_failures = 0
        # The error codes logged since the last success, so that each code is logged only once.
        self._logged_codes: set[str] = set()

    @property
    def is_healthy(self) -> bool:
        """Whether the operation has started, and hasn't failed since its last success."""
        return self.has_started and not self._consecutive_failures

    def record_success(self) -> None:
        """Mark the operation as started, and reset its backoff."""
        self.has_started = True
        if self._consecutive_failures:
            logger.info("Recovered from errors in %s", self.description)
            self.clear()

    def next_delay_or_raise(self, error: RaftkvError) -> float:
        """Record the failure and return the backoff in seconds, or raise ``error`` if no retry is allowed."""
        if self.has_started:
            is_retryable = not is_permanent(error)
        else:
            is_retryable = self.retries_transient_errors_at_startup and is_transient(error)
        remaining_s = self.deadline - self._clock()
        if not is_retryable or remaining_s <= 0:
            drop_internal_frames(error)
            raise error
        return min(remaining_s, self.record_failure(error))

    def record_failure(self, error: RaftkvError) -> float:
        """Record and log the failure, and return the backoff in seconds.

        Unlike ``next_delay_or_raise``, this never gives up, which suits a task with no caller to raise to.
        """
        self._background_errors[self] = error
        self._consecutive_failures += 1
        if error.code not in self._logged_codes:
            self._logged_codes.add(error.code)
            logger.warning("Retrying %s after an error: %s", self.description, error)
        initial_s, max_s = _TRANSIENT_BACKOFF_S if is_transient(error) else _REJECTION_BACKOFF_S
        return compute_backoff_s(self._consecutive_failures, initial_s, max_s)

    def clear(self) -> None:
        """Reset the backoff, and remove the operation from ``background_errors``."""
        self._background_errors.pop(self, None)
        self._consecutive_failures = 0
        self._logged_codes.clear()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.clear()


def is_transient(error: RaftkvError) -> bool:
    """Return whether the error can be resolved by waiting, getting a new lease or reloading data.

    For example, a proxy's 502 is transient, but its 403 or 404 counts as a rejection.
    """
    recoverable_types = LeaseLost | NoSuchLease | NotHolder | RevisionCompacted
    # The statuses from 429 up mostly mean overloaded or unavailable. Connection errors have status 500.
    return isinstance(error, recoverable_types) or error.status >= TooManyRequests.status


def is_permanent(error: RaftkvError) -> bool:
    """Return whether retrying is futile: an invalid request, a timed-out lock wait or a replaced cluster.

    This isn't the opposite of ``is_transient``: errors that an operator can fix are neither.
    """
    return isinstance(error, BadRequest | CrossShard | FutureRevision | LockHeld | WrongCluster)


def compute_backoff_s(failures: int, initial_s: float = 1.0, max_s: float = 60.0) -> float:
    """Return the delay after consecutive failures: exponential backoff with up to 25% jitter."""
    jitter = random.uniform(0.75, 1.0)  # noqa: S311
    return min(max_s, initial_s * 2.0 ** min(failures - 1, _MAX_DOUBLINGS)) * jitter
