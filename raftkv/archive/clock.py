"""The wall-clock time of changes, in milliseconds since 1970. Nothing expires by it: see ``consensus/clock``.

A node stamps each batch with the time on which the voters agree (``WallClock``), so one wrong clock changes
no stamp. The state machine turns the stamps into the times of changes (``kv/machine/timeline.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from statistics import median_low

from raftkv.consensus.types import NodeId
from raftkv.replica.interfaces import PeerView

REPORTED = "clock_ms"  # in a node's status report
TOLERANCE_MS = 1_000  # reports arrive late, so a node's own clock is better unless it is further off


class WallClock:
    """The median of the voters' clocks. Call ``update`` several times a second."""

    def __init__(
        self,
        node: NodeId,
        *,
        own: Callable[[], float],
        monotonic: Callable[[], float],
        voters: Callable[[], Collection[NodeId]],
        peers: Callable[[], Sequence[PeerView]],
        last_ms: Callable[[], int],
    ) -> None:
        """``own`` and ``monotonic``: this node's clocks, in seconds. ``last_ms``: what the log says about the
        time now, or 0. It decides between an even number of clocks.
        """
        self._node, self._own, self._monotonic = node, own, monotonic
        self._voters, self._peers, self._last_ms = voters, peers, last_ms
        self._base_ms = 0.0  # NB: so a jump of the own clock is noticed before it is used
        self._knows_majority = False
        self.error_ms = 0.0  # of this node's own clock; 0 within the tolerance

    def now_ms(self) -> int:
        if not self._knows_majority:  # the node has just started
            self.update()
        return max(1, int(self._base_ms + self._monotonic() * 1000))

    def agreed_ms(self) -> int | None:
        """Like ``now_ms``, but None until a majority has reported: the own clock alone may be wrong."""
        now_ms = self.now_ms()
        return now_ms if self._knows_majority else None

    def report(self) -> dict[str, int]:
        return {REPORTED: int(self._own() * 1000)}

    def update(self) -> None:
        own_ms, voters = self._own() * 1000, self._voters()
        clocks = [own_ms] if self._node in voters else []
        for peer in self._peers():
            reported = (peer.status or {}).get(REPORTED)
            if peer.node in voters and type(reported) is int:
                clocks.append(reported + (peer.status_age_ms or 0))
        self._knows_majority = 2 * len(clocks) > len(voters)
        if clocks and len(clocks) % 2 == 0 and (last_ms := self._last_ms()):
            clocks.append(last_ms)
        error_ms = own_ms - median_low(clocks or [own_ms])
        self.error_ms = error_ms if abs(error_ms) > TOLERANCE_MS else 0.0
        self._base_ms = own_ms - self.error_ms - self._monotonic() * 1000
