"""The messages that wait to be sent to one peer: envelopes in order, and the latest status report.

- The queue is limited. Further envelopes are dropped and counted: Raft resends what matters. Older ones are
  kept because newer ones are often useless without them, such as the next AppendEntries.
- A closed queue (its link is down) drops everything, so that a peer that reconnects gets only new messages.
- All waiting messages are sent in one frame, up to ``target_frame_bytes``.
"""

from __future__ import annotations

import asyncio
from collections import deque

from raftkv.base.logs import get_logger
from raftkv.consensus.messages import Envelope
from raftkv.consensus.types import NodeId
from raftkv.transport.limits import LinkLimits
from raftkv.transport.wire.codec import encode_envelopes, envelope_size
from raftkv.transport.wire.frames import WireError

logger = get_logger(__name__)

# Space for the frame's kind and array header within the receiver's max_frame_bytes.
_FRAME_HEADER_BYTES = 16
_MAX_FRAME_MESSAGES = 4096


class SendQueue:
    """``PeerNetwork.send`` adds to it, and the link's writer takes from it, both on the event loop."""

    def __init__(self, peer: NodeId, limits: LinkLimits) -> None:
        self.dropped_messages = 0
        self._peer = peer
        self._limits = limits
        self._open = False
        self._waiting: deque[Envelope] = deque()
        self._waiting_bytes = 0
        self._latest_status: bytes | None = None
        self._status_waits = False
        self._overflowing = False
        self._filled = asyncio.Event()

    def open(self) -> None:
        """The link is up. Send the latest status again, because the peer may have forgotten it."""
        self._open = True
        self._status_waits = self._latest_status is not None

    def close(self) -> None:
        self._open = False
        self._waiting.clear()
        self._waiting_bytes = 0
        self._status_waits = False
        self._overflowing = False

    def push(self, envelope: Envelope) -> None:
        if not self._open:
            self.dropped_messages += 1
            return
        size = envelope_size(envelope)
        limits = self._limits
        if (
            self._waiting_bytes + size > limits.max_queue_bytes
            or len(self._waiting) >= limits.max_queue_messages
            or size > limits.max_frame_bytes - _FRAME_HEADER_BYTES
        ):
            self._drop(size)
            return
        self._waiting.append(envelope)
        self._waiting_bytes += size
        self._filled.set()

    def publish(self, status_frame: bytes) -> None:
        """Replaces a status that wasn't sent yet."""
        self._latest_status = status_frame
        if self._open:
            self._status_waits = True
            self._filled.set()

    async def next_frame(self) -> bytes:
        """Wait until there is something to send, and return its frame."""
        while (frame := self.take()) is None:
            self._filled.clear()
            await self._filled.wait()
        return frame

    def take(self) -> bytes | None:
        """The next frame, or None if nothing is waiting."""
        while self._waiting:
            envelopes = self._take_envelopes()
            self._overflowing = False
            try:
                return encode_envelopes(envelopes)
            except WireError as exc:
                # A bug of ours. Without this log line it would look like a lossy network.
                self.dropped_messages += len(envelopes)
                logger.error("Messages can't be encoded", peer=self._peer, error=str(exc))
        if self._status_waits:
            self._status_waits = False
            return self._latest_status
        return None

    def _take_envelopes(self) -> list[Envelope]:
        waiting = self._waiting
        if self._waiting_bytes <= self._limits.target_frame_bytes and len(waiting) <= _MAX_FRAME_MESSAGES:
            envelopes = list(waiting)
            waiting.clear()
            self._waiting_bytes = 0
            return envelopes
        envelopes = [waiting.popleft()]
        taken_bytes = envelope_size(envelopes[0])
        while waiting and len(envelopes) < _MAX_FRAME_MESSAGES:
            size = envelope_size(waiting[0])
            if taken_bytes + size > self._limits.target_frame_bytes:
                break
            envelopes.append(waiting.popleft())
            taken_bytes += size
        self._waiting_bytes -= taken_bytes
        return envelopes

    def _drop(self, size_bytes: int) -> None:
        self.dropped_messages += 1
        if size_bytes > self._limits.max_frame_bytes - _FRAME_HEADER_BYTES:
            # NB: it will be resent and dropped again and again; its creator must limit its size.
            logger.error(
                "Message exceeds the frame limit",
                peer=self._peer,
                bytes=size_bytes,
                max_frame_bytes=self._limits.max_frame_bytes,
            )
        elif not self._overflowing:  # one line per overflow, not per message
            self._overflowing = True
            logger.warning(
                "Send queue is full, dropping messages",
                peer=self._peer,
                queued_bytes=self._waiting_bytes,
                queued_messages=len(self._waiting),
            )
