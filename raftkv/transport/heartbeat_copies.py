"""Selects the messages that are also sent on a peer's *heartbeat link*, where no entries can delay them.

After a packet loss, TCP may take longer than an election timeout to deliver the entries on the main link. The
heartbeat link carries only copies, so the main link keeps all messages in their order, and works without it.
Consensus acts on whichever arrives first.

This module does no I/O, because the simulator uses it too.

Moving the heartbeats or the entries instead would leave a link mostly idle, after which TCP starts slowly. A
copy that overtakes entries is harmless, because a heartbeat only commits what the follower has acknowledged.
Lease grants are copied too, ahead of their replies. A copy whose sender was lost is dropped, because it would
call off the fast election.

If only the leader's main links stall, as with a wrong MTU, the copies delay the election by 2 s, after which
they are ignored. A main link that still delivers a few KiB per second counts as slow, and is kept.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from math import inf

from raftkv.consensus.messages import Envelope, Heartbeat, HeartbeatReply, LeaseGrant

# NB: the leader ignores a grant that arrives after its reply, so a reply must never be copied alone.
HEARTBEAT_MESSAGES = (Heartbeat, HeartbeatReply, LeaseGrant)
# Reads and commits cause thousands of heartbeats per second, but a few copies prevent an election. This is
# half of the default heartbeat interval, so that jitter suppresses no periodic heartbeat.
MIN_COPY_INTERVAL_MS = 25.0


@dataclass(slots=True)
class HeartbeatCopier:
    """Selects the copies for one peer, at most once per ``MIN_COPY_INTERVAL_MS``."""

    _next_copy_at_ms: float = -inf

    def pause_until(self, resume_at_ms: float) -> None:
        """Select no copies before ``resume_at_ms``."""
        self._next_copy_at_ms = resume_at_ms

    def select(self, envelopes: Sequence[Envelope], now_ms: float) -> list[Envelope]:
        """Return the envelopes to copy, in order. ``envelopes`` are those of one turn for this peer."""
        if now_ms < self._next_copy_at_ms:
            return []
        copies = [envelope for envelope in envelopes if isinstance(envelope.message, HEARTBEAT_MESSAGES)]
        if copies:
            self._next_copy_at_ms = now_ms + MIN_COPY_INTERVAL_MS
        return copies
