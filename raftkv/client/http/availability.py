"""Whether a client reaches its cluster. It only learns this from its calls, and sends nothing to find out."""

from __future__ import annotations

import threading
from collections.abc import Callable
from enum import StrEnum

from raftkv.client.forks import register_fork_listener
from raftkv.client.logs import logger
from raftkv.client.retry_state import RetryState
from raftkv.errors import RaftkvError, Unauthenticated


class ConnectionState(StrEnum):
    """What a client knows about its cluster, from its latest calls.

    Attributes:
        UNKNOWN: No call has succeeded or failed yet.
        CONNECTED: The cluster answers.
        DISCONNECTED: No node responds, or the cluster has no quorum. The client keeps trying.
    """

    UNKNOWN = "unknown"
    CONNECTED = "connected"
    DISCONNECTED = "disconnected"


class AvailabilityTracker:
    """Tracks the connection state, logs its changes, and tells the listeners. Threads may share it."""

    def __init__(self) -> None:
        self.state = self._notified_state = ConnectionState.UNKNOWN
        self.response_count = 0
        self.listeners: list[Callable[[ConnectionState], object]] = []
        self.background_errors: dict[RetryState, RaftkvError] = {}
        self._reason = ""
        # These two flags are about the client's credentials.
        self._was_accepted = self._is_rejected = False
        # No thread ever waits for this lock, so a listener may use the client.
        self._notify_lock = threading.Lock()
        register_fork_listener(self)

    def after_fork(self) -> None:
        self.background_errors.clear()
        self._notify_lock = threading.Lock()

    def record_response(self) -> None:
        self.response_count += 1
        self._set_state(ConnectionState.CONNECTED)

    def record_success(self) -> None:
        """Records that a call has succeeded."""
        if self._is_rejected:
            logger.info("The client's credentials are accepted again")
        self._was_accepted, self._is_rejected = True, False
        self.record_response()

    def record_auth_failure(self, error: Unauthenticated) -> None:
        """Records that a node has rejected the credentials.

        If they never were valid, nothing is logged, because the call's error says enough.
        """
        if self._was_accepted and not self._is_rejected:
            self._is_rejected = True
            logger.warning(
                "The client's credentials are no longer accepted: %s. Watches and views wait for new ones, "
                "and leases can't be renewed. Replace the token in its file, or restart the program",
                error.detail,
            )
        self.record_response()

    def record_unavailable(self, reason: str, answers: int) -> None:
        """Records that a call can't reach the cluster.

        ``answers`` is the value of ``self.answers`` when the call began to fail. If other calls were answered
        since, the state stays: only a part of the store is unavailable, or only this request is too slow.
        """
        if answers == self.response_count:
            self._reason = reason
            self._set_state(ConnectionState.DISCONNECTED)

    def _set_state(self, state: ConnectionState) -> None:
        self.state, notifying = state, self._notify_lock
        while self._notified_state != self.state and notifying.acquire(blocking=False):
            try:
                former, self._notified_state = self._notified_state, self.state
                if former != self._notified_state:
                    self._notify_listeners(former, self._notified_state)
            finally:
                notifying.release()

    def _notify_listeners(self, former: ConnectionState, state: ConnectionState) -> None:
        if state == ConnectionState.DISCONNECTED:
            logger.warning("The cluster is unavailable: %s", self._reason)
        elif former == ConnectionState.DISCONNECTED:
            logger.info("The cluster is available again")
        for listener in self.listeners.copy():
            try:
                listener(state)
            except Exception:
                logger.exception("A listener for the connection's state has failed")
