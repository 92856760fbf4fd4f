"""Flow control: how much the leader sends a follower, and how often (Ongaro's thesis, 10.2.1).

Flow control only delays messages, as any network may, so it can't affect safety.

- ``SendWindow`` limits the entries in flight, and chooses the connection for them.
- ``Pacing`` reduces the message rate to followers that aren't needed for a quorum, especially *idle*
  followers, on which no client is waiting for entries.
"""

from collections import deque
from dataclasses import dataclass, field

from raftkv.consensus.types import Entry, Index, RaftTiming

# The longest delay of a message to an idle follower, as a multiple of ``RaftTiming.pace_ms``.
_MAX_IDLE_PACE_INTERVALS = 10


@dataclass(slots=True)
class SendWindow:
    """The entries that are in flight to one follower, on its two connections.

    The *urgent* connection carries heartbeats and small messages, and the *bulk* connection carries large
    amounts of data. To keep entries in order, the leader switches connections only once the earlier entries
    are acknowledged. For example:

    1. Entry 7 is small, and is sent on the urgent connection (``last_urgent_index`` = 7).
    2. Entry 8 is large, and needs the bulk connection (``last_bulk_index`` = 8). It could overtake entry 7,
       so it is held back until the follower's ``match_index`` reaches 7.
    3. Entry 9 is small, but follows on the bulk connection if entry 8 is still unacknowledged.
    """

    # The last index and the size in bytes of each unacknowledged AppendEntries, oldest first.
    inflight: deque[tuple[Index, int]] = field(default_factory=deque)

    inflight_bytes: int = 0

    # The index of the last entry that was sent, or must be sent, on the bulk connection.
    last_bulk_index: Index = Index(0)

    # The index of the last entry sent on the urgent connection since the last probe.
    last_urgent_index: Index = Index(0)

    def defer_to_preserve_order(
        self, entries: tuple[Entry, ...], match_index: Index, max_urgent_bytes: int
    ) -> bool:
        """Hold back ``entries`` if they could overtake earlier entries, and return whether they must wait.

        They could if they need the bulk connection while earlier entries are in flight on the urgent
        connection. They then stay assigned to the bulk connection (``last_bulk_index``).
        """
        has_unacked_urgent = match_index < self.last_urgent_index
        if not has_unacked_urgent:
            return False
        size_bytes = sum([len(entry.data) for entry in entries])
        has_unacked_bulk = match_index < self.last_bulk_index
        needs_bulk = has_unacked_bulk or self.inflight_bytes + size_bytes > max_urgent_bytes
        if needs_bulk:
            self.last_bulk_index = max(self.last_bulk_index, entries[-1].index)
        return needs_bulk

    def route_and_record(
        self, entries: tuple[Entry, ...], match_index: Index, max_urgent_bytes: int, *, is_probe: bool
    ) -> bool:
        """Record an outgoing AppendEntries, and return whether it must use the bulk connection.

        The bulk connection is needed if more than ``max_urgent_bytes`` would be in flight, or to stay behind
        an earlier bulk message. It isn't used until ``last_urgent_index`` is acknowledged. A probe takes no
        space in the window.
        """
        size_bytes = sum([len(entry.data) for entry in entries])
        has_unacked_urgent = match_index < self.last_urgent_index
        has_unacked_bulk = match_index < self.last_bulk_index
        needs_bulk = has_unacked_bulk or self.inflight_bytes + size_bytes > max_urgent_bytes
        is_bulk = needs_bulk and not has_unacked_urgent
        if is_bulk and entries:
            self.last_bulk_index = max(self.last_bulk_index, entries[-1].index)
        if entries and not is_probe:
            self.inflight.append((entries[-1].index, size_bytes))
            self.inflight_bytes += size_bytes
            if not is_bulk:
                self.last_urgent_index = entries[-1].index
        return is_bulk

    def release_through(self, match_index: Index) -> None:
        """Free the space of the messages that end at or before ``match_index``."""
        while self.inflight:
            last_index, size_bytes = self.inflight[0]
            if last_index > match_index:
                break
            self.inflight.popleft()
            self.inflight_bytes -= size_bytes

    def reset(self) -> None:
        """Forget the messages in flight, which may have been lost."""
        self.inflight.clear()
        self.inflight_bytes = 0
        self.last_urgent_index = Index(0)


@dataclass(slots=True)
class SendPacer:
    """A rate limiter for one kind of message to one follower, used by ``Leader.try_acquire_send_permit``.

    A follower that wasn't part of the last quorum is normally sent at most one message per
    ``RaftTiming.pace_ms``, because combining several requests into one message is cheaper. An idle follower
    is sent messages even less often (``postpone_next_send``).
    """

    # Whether the follower was part of the last quorum. If so, its messages aren't delayed.
    is_needed_for_quorum: bool = True

    # When the last message was allowed, and when the next message will be.
    last_send_at_ms: float = float("-inf")
    next_send_at_ms: float = float("-inf")

    def postpone_next_send(self, now_ms: float, timing: RaftTiming) -> None:
        """Restart the delay for an idle follower, because a request has just succeeded without it.

        With a ``pace_ms`` of 2, a delay that is still running is extended to 2 ms from now, but to at most 20
        ms after the last message. If requests stall or stop, the follower thus gets its message within 2 ms.
        """
        if now_ms < self.next_send_at_ms:
            max_delay_ms = min(_MAX_IDLE_PACE_INTERVALS * timing.pace_ms, timing.heartbeat_ms)
            self.next_send_at_ms = min(now_ms + timing.pace_ms, self.last_send_at_ms + max_delay_ms)


@dataclass(slots=True)
class Pacing:
    """The rate limits for one follower."""

    # The pacer for AppendEntries.
    entries: SendPacer = field(default_factory=SendPacer)

    # The pacer for heartbeats that confirm reads.
    heartbeats: SendPacer = field(default_factory=SendPacer)

    # The value of ``Leader.appended_bytes`` when ``entries`` last allowed a message. The difference from
    # the current value estimates how much data pacing is holding back.
    appended_bytes_at_last_send: int = 0

    # Whether the follower reports no clients waiting for entries, and the leader knows of none either.
    is_idle: bool = False

    # When the leader last learned that an operation is waiting for this follower.
    last_woken_at_ms: float = float("-inf")
