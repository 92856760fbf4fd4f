"""Passive tracking of cluster availability, based only on the results of the client's own calls."""

import threading
from collections.abc import Callable
from enum import StrEnum

from raftkv.client.forks import register_fork_listener
from raftkv.client.logs import logger
from raftkv.client.retry_state import RetryState
from raftkv.errors import RaftkvError, Unauthenticated
lazy from raftkv.client.callbacks import reject_unrun


class ConnectionState(StrEnum):
    """The cluster's availability, based on the client's latest calls.

    Attributes:
        UNKNOWN: No call has succeeded or failed yet.
        CONNECTED: The cluster is responding.
        DISCONNECTED: No node responds, or the cluster has no quorum. The client keeps trying.
    """

    UNKNOWN = "unknown"
    CONNECTED = "connected"
    DISCONNECTED = "disconnected"


class AvailabilityTracker:
    """A thread-safe tracker of the connection state, which logs changes and notifies listeners."""

    def __init__(self) -> None:
        self.state = ConnectionState.UNKNOWN
        # The state last reported to the listeners.
        self._notified_state = ConnectionState.UNKNOWN
        # Lets a failing call tell whether other calls still get responses (``record_unavailable``).
        self.response_count = 0
        self.listeners: list[Callable[[ConnectionState], object]] = []
        # The latest error of each long-running operation, such as a watch, that is currently failing. The
        # operations add and remove their own entries.
        self.background_errors: dict[RetryState, RaftkvError] = {}
        self._unavailable_reason = ""
        # Whether the credentials were ever accepted, and whether they have stopped working since.
        self._has_authenticated = False
        self._is_auth_failing = False
        # Only acquired without blocking, so a listener can use the client without deadlocking.
        self._notify_lock = threading.Lock()
        register_fork_listener(self)

    def after_fork(self) -> None:
        self.background_errors.clear()
        self._notify_lock = threading.Lock()

    def record_response(self) -> None:
        """Record that the cluster responded, even if with an error."""
        self.response_count += 1
        self._set_state(ConnectionState.CONNECTED)

    def record_success(self) -> None:
        """Record a successful call, which also shows that the credentials are valid."""
        if self._is_auth_failing:
            logger.info("The client's credentials are accepted again")
        self._has_authenticated, self._is_auth_failing = True, False
        self.record_response()

    def record_auth_failure(self, error: Unauthenticated) -> None:
        """Record that a node rejected the credentials.

        Nothing is logged if they were never accepted, because the call's error is enough in that case.
        """
        if self._has_authenticated and not self._is_auth_failing:
            self._is_auth_failing = True
            logger.warning(
                "The client's credentials are no longer accepted: %s. Watches and views wait for new ones, "
                "and leases can't be renewed. Replace the token in its file, or restart the program",
                error.detail,
            )
        self.record_response()

    def record_unavailable(self, reason: str, response_count_at_failure: int) -> None:
        """Record that a call can't reach the cluster.

        The state doesn't change if other calls have received responses since this call first failed. In that
        case, either only part of the store is unavailable, or only this request is too slow.
        """
        if response_count_at_failure == self.response_count:
            self._unavailable_reason = reason
            self._set_state(ConnectionState.DISCONNECTED)

    def _set_state(self, state: ConnectionState) -> None:
        # Keep a reference to the lock, because ``after_fork`` may replace it before it is released.
        self.state, lock = state, self._notify_lock
        # If the lock is taken, its holder sees the new state on its next iteration and reports it.
        while self._notified_state != self.state and lock.acquire(blocking=False):
            try:
                previous, self._notified_state = self._notified_state, self.state
                # Compare again, because another thread may have reported this state before the lock was
                # acquired.
                if previous != self._notified_state:
                    self._announce_state_change(previous, self._notified_state)
            finally:
                lock.release()

    def _announce_state_change(self, previous: ConnectionState, state: ConnectionState) -> None:
        if state == ConnectionState.DISCONNECTED:
            logger.warning("The cluster is unavailable: %s", self._unavailable_reason)
        elif previous == ConnectionState.DISCONNECTED:
            logger.info("The cluster is available again")
        for listener in self.listeners.copy():
            try:
                reject_unrun(listener(state))
            except Exception:
                logger.exception("A connection state listener failed")
