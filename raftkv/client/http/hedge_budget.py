"""The hedge budget, which keeps hedged requests from prolonging an outage (docs/decisions, no. 31).

If one node hangs, every overdue call should move to another. If all nodes are paused or overloaded, that
would only multiply their work. To tell these cases apart, only a few hedges go to a node until it has proved
responsive. The other overdue calls keep waiting for their earlier attempts.

Threads share the budget without a lock, because a signal handler may make a call at any time. At worst, a
race allows a few extra hedges. Spent budget returns with time, so an interrupted call has nothing to release.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from math import inf

from raftkv.client.forks import register_fork_listener
from raftkv.client.http.attempts import RequestAttempt
from raftkv.client.http.limits import classify_request
from raftkv.client.requests import Request

# How many hedges an endpoint that isn't responsive gets per hedge delay. With only one, a call that is slow
# on every node would hold up the others.
MAX_UNANSWERED_HEDGES = 2


class _EndpointHistory:
    """When recent attempts on one endpoint started, on the runtime's monotonic clock."""

    def __init__(self) -> None:
        # The newest attempt that the node has served.
        self.served_attempt_started_at_s = -inf
        # The latest hedges that were charged to the budget, oldest first.
        self.hedges_started_at_s = deque([-inf] * MAX_UNANSWERED_HEDGES, maxlen=MAX_UNANSWERED_HEDGES)


class HedgeBudget:
    """Decides whether an overdue attempt may be hedged now.

    Each combination of endpoint and group has its own budget, because a healthy node may be forwarding to a
    group that is down.
    """

    def __init__(self, clock: Callable[[], float], get_group_name: Callable[[Request], str]) -> None:
        self._clock = clock
        self._get_group_name = get_group_name
        self._histories: dict[tuple[str, str], _EndpointHistory] = {}
        register_fork_listener(self)

    def after_fork(self) -> None:
        self._histories = {}

    def try_acquire(self, overdue: RequestAttempt, endpoint: str) -> bool:
        """Return whether ``overdue`` may be hedged to ``endpoint``, and charge the budget if necessary."""
        # A lease renewal can't wait. Polls and slow requests take long on a healthy node too, so they
        # wouldn't show the waiting calls whether it is responsive.
        is_exempt = classify_request(overdue.request) in ("urgent", "poll", "slow")
        if is_exempt or self.is_responsive(overdue, endpoint):
            return True
        now_s = self._clock()
        started_at_s = self._get_or_create_history(overdue.request, endpoint).hedges_started_at_s
        if now_s < started_at_s[0] + overdue.hedge_delay_s:
            return False
        started_at_s.append(now_s)
        return True

    def is_responsive(self, overdue: RequestAttempt, endpoint: str) -> bool:
        """Return whether ``endpoint`` has served an attempt that is younger than ``overdue``'s hedge delay.

        The late responses of a node that works through a backlog therefore don't count.
        """
        history = self._get_or_create_history(overdue.request, endpoint)
        return self._clock() < history.served_attempt_started_at_s + overdue.hedge_delay_s

    def record_served(self, attempt: RequestAttempt) -> None:
        """Record that a node has executed or rejected the attempt's request."""
        history = self._get_or_create_history(attempt.request, attempt.endpoint)
        history.served_attempt_started_at_s = max(history.served_attempt_started_at_s, attempt.started_at_s)

    def record_unavailable(self, attempt: RequestAttempt) -> None:
        """Refund the oldest hedge after a failed attempt, because an election may end at any time."""
        self._get_or_create_history(attempt.request, attempt.endpoint).hedges_started_at_s[0] = -inf

    def _get_or_create_history(self, request: Request, endpoint: str) -> _EndpointHistory:
        key = endpoint, self._get_group_name(request)
        history = self._histories.get(key)
        if history is None:
            # Another thread may be creating the same history.
            history = self._histories.setdefault(key, _EndpointHistory())
        return history
