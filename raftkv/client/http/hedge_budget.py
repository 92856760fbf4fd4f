"""The hedge budget, which keeps hedged requests from prolonging an outage.

If one node hangs, every overdue call should move to another. If all nodes are paused or overloaded, that
would only multiply their work. To tell these cases apart, only a few hedges go to a node until it has proved
responsive. The other overdue calls keep waiting for their earlier attempts.

Threads share the budget without a lock, because a signal handler may make a call at any time. At worst, a
race allows a few extra hedges.
"""

from collections.abc import Callable
from math import inf

from raftkv.client.forks import register_fork_listener
from raftkv.client.http.attempts import RequestAttempt
from raftkv.client.http.limits import classify_request
from raftkv.client.requests import Request

# How many calls at a time may hedge to an endpoint that isn't responsive. With only one, a call that is slow
# on every node would hold up the others.
MAX_UNANSWERED_HEDGES = 2

# An older hedge no longer counts, because its connection may be dead, and its call may have a long timeout.
_HEDGE_EXPIRY_S = 10.0


class _EndpointHistory:
    """When recent attempts on one endpoint started, on the runtime's monotonic clock."""

    def __init__(self) -> None:
        # The newest attempt that the node has served.
        self.served_attempt_started_at_s = -inf
        # The hedges that are charged to the budget, by their call's ticket.
        self.hedges_started_at_s: dict[object, float] = {}


class HedgeBudget:
    """Decides whether an overdue attempt may be hedged now.

    Each combination of endpoint and group has its own budget, because a healthy node may be forwarding to a
    group that is down. A call is identified by a ticket, which can be any unique object.
    """

    def __init__(self, clock: Callable[[], float], get_group_name: Callable[[Request], str]) -> None:
        self._clock = clock
        self._get_group_name = get_group_name
        self._histories: dict[tuple[str, str], _EndpointHistory] = {}
        register_fork_listener(self)

    def after_fork(self) -> None:
        self._histories = {}

    def try_acquire(self, ticket: object, overdue: RequestAttempt, endpoint: str) -> bool:
        """Return whether ``overdue`` may be hedged to ``endpoint``, and charge the budget if necessary."""
        # A lease renewal can't wait. Polls and slow requests take long on a healthy node too, so they
        # wouldn't show the waiting calls whether it is responsive.
        is_exempt = classify_request(overdue.request) in ("urgent", "poll", "slow")
        if is_exempt or self.is_responsive(overdue, endpoint):
            return True
        now_s = self._clock()
        started_at_s = self._get_or_create_history(overdue.request, endpoint).hedges_started_at_s
        other_hedge_count = sum(
            holder is not ticket and now_s < hedged_at_s + _HEDGE_EXPIRY_S
            for holder, hedged_at_s in started_at_s.copy().items()
        )
        if other_hedge_count >= MAX_UNANSWERED_HEDGES:
            return False
        started_at_s[ticket] = now_s
        return True

    def release(self, ticket: object, endpoint: str | None = None) -> None:
        """Refund a call's hedge to ``endpoint``, or all of its hedges. The call needn't have any."""
        for (hedged_endpoint, _), history in self._histories.copy().items():
            if endpoint in (None, hedged_endpoint):
                history.hedges_started_at_s.pop(ticket, None)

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

    def _get_or_create_history(self, request: Request, endpoint: str) -> _EndpointHistory:
        key = endpoint, self._get_group_name(request)
        history = self._histories.get(key)
        if history is None:
            # Another thread may be creating the same history.
            history = self._histories.setdefault(key, _EndpointHistory())
        return history
