"""Size limits, timeouts and reconnect backoff for peer connections."""

import random
from dataclasses import dataclass

from raftkv.transport.wire.frames import MAX_FRAME_BYTES


@dataclass(frozen=True, slots=True)
class LinkLimits:
    """The size limits and timeouts of peer connections.

    All values must be positive, and ``target_frame_bytes <= max_frame_bytes <= max_queue_bytes``. The main
    link to a silent peer is closed after about 1.5 times ``ping_interval_ms``.
    """

    # The capacity of a peer's send queue of encoded messages. Further messages are dropped.
    max_queue_bytes: int = 32 << 20
    max_queue_messages: int = 16_384
    # Queued messages are batched into WebSocket frames of up to this size. A larger message is sent alone.
    target_frame_bytes: int = 256 << 10
    # A larger message isn't sent, and receiving a larger frame closes the connection.
    max_frame_bytes: int = 32 << 20
    # The size of the kernel's send buffer for the *auxiliary* links: the bulk link and the heartbeat link.
    auxiliary_send_buffer_bytes: int = 256 << 10
    # Covers everything from name resolution to receiving the peer's handshake message.
    connect_timeout_ms: int = 2_000
    # Initial and maximum delay between connection attempts. The delay doubles with each attempt.
    backoff_min_ms: int = 20
    backoff_max_ms: int = 1_000
    # A ping is sent after this time without data from the peer, which has half of this time to reply.
    ping_interval_ms: int = 2_000
    # The interval of the keepalive frames that both ends of an auxiliary link send. They need no reply.
    auxiliary_keepalive_interval_ms: int = 5_000
    # Like ``ping_interval_ms``, for auxiliary links. It exceeds the keepalive interval, so a ping is only
    # sent on a link that has stalled.
    auxiliary_ping_interval_ms: int = 8_000
    # How long no heartbeats are copied after a reconnect. It exceeds the time to detect a stalled main link.
    heartbeat_copy_pause_ms: int = 6_000
    # The timeout for a graceful close.
    close_timeout_ms: int = 500
    # How long the receiver of a snapshot waits for the next byte, and the sender for a status.
    snapshot_idle_timeout_ms: int = 10_000
    # How often the sender of a snapshot asks the receiver whether bytes still arrive.
    snapshot_poll_interval_ms: int = 2_000
    # How long the sender waits without any sign of progress, such as while the snapshot is made durable.
    snapshot_progress_timeout_ms: int = 60_000

    def __post_init__(self) -> None:
        for name in self.__slots__:
            if getattr(self, name) <= 0:
                raise ValueError(f"{name} must be positive")
        if not self.target_frame_bytes <= self.max_frame_bytes <= self.max_queue_bytes:
            raise ValueError("required: target_frame_bytes <= max_frame_bytes <= max_queue_bytes")
        if self.max_frame_bytes > MAX_FRAME_BYTES:
            raise ValueError(f"max_frame_bytes exceeds the protocol's {MAX_FRAME_BYTES}")
        if self.backoff_min_ms > self.backoff_max_ms:
            raise ValueError("required: backoff_min_ms <= backoff_max_ms")


class Backoff:
    """Exponential backoff with jitter, so that nodes that failed together don't reconnect together."""

    def __init__(self, limits: LinkLimits, rng: random.Random) -> None:
        self._limits = limits
        self._rng = rng
        self._next_delay_ms: float = limits.backoff_min_ms

    def reset(self) -> None:
        self._next_delay_ms = self._limits.backoff_min_ms

    def next_delay_s(self) -> float:
        """Return a random 50-100% of the current delay, and double the delay up to its maximum."""
        delay_ms = self._next_delay_ms * (1 - self._rng.random() / 2)
        self._next_delay_ms = min(self._next_delay_ms * 2, self._limits.backoff_max_ms)
        return delay_ms / 1000
