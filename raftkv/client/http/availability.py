"""Whether a client reaches its cluster. It only learns this from its calls, and sends nothing to find out."""

from __future__ import annotations

import threading
from collections.abc import Callable
from enum import StrEnum

from raftkv.client.forks import notify_after_fork
from raftkv.client.logs import logger
from raftkv.client.setbacks import Setbacks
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


class Availability:
    """Tracks the connection state, logs its changes, and tells the listeners. Threads may share it."""

    def __init__(self) -> None:
        self.state = self._notified = ConnectionState.UNKNOWN
        self.answers = 0
        self.listeners: list[Callable[[ConnectionState], object]] = []
        self.setbacks: dict[Setbacks, RaftkvError] = {}
        self._reason = ""
        # These two flags are about the client's credentials.
        self._was_accepted = self._is_rejected = False
        # No thread ever waits for this lock, so a listener may use the client.
        self._notifying = threading.Lock()
        notify_after_fork(self)

    def after_fork(self) -> None:
        self.setbacks.clear()
        self._notifying = threading.Lock()

    def answered(self) -> None:
        self.answers += 1
        self._change(ConnectionState.CONNECTED)

    def accepted(self) -> None:
        """Records that a call has succeeded."""
        if self._is_rejected:
            logger.info("The client's credentials are accepted again")
        self._was_accepted, self._is_rejected = True, False
        self.answered()

    def rejected(self, error: Unauthenticated) -> None:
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
        self.answered()

    def failed(self, reason: str, answers: int) -> None:
        """Records that a call can't reach the cluster.

        ``answers`` is the value of ``self.answers`` when the call began to fail. If other calls were answered
        since, the state stays: only a part of the store is unavailable, or only this request is too slow.
        """
        if answers == self.answers:
            self._reason = reason
            self._change(ConnectionState.DISCONNECTED)

    def _change(self, state: ConnectionState) -> None:
        self.state, notifying = state, self._notifying
        while self._notified != self.state and notifying.acquire(blocking=False):
            try:
                former, self._notified = self._notified, self.state
                if former != self._notified:
                    self._notify(former, self._notified)
            finally:
                notifying.release()

    def _notify(self, former: ConnectionState, state: ConnectionState) -> None:
        if state == ConnectionState.DISCONNECTED:
            logger.warning("The cluster is unavailable: %s", self._reason)
        elif former == ConnectionState.DISCONNECTED:
            logger.info("The cluster is available again")
        for listener in self.listeners.copy():
            try:
                listener(state)
            except Exception:
                logger.exception("A listener for the connection's state has failed")
