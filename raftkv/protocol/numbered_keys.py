"""Numbered keys: the idempotency keys that clients add to their writes automatically.

A numbered key has the form ``client:ID:SEQ:LOW``: the client's random id, the write's sequence number, and
the client's *low watermark*. All writes below the watermark are *settled*, meaning that the client has
received their responses or abandoned them. For example, ``client:ID:7:5`` is write 7 of a client that may
still retry writes 5 and 6.

Nodes forget a client after ``RETENTION_MS`` without a write, so it must not retry a write for longer than
that. ``MAX_RETRY_MS`` leaves a margin for requests in flight.
"""

from typing import NamedTuple

RETENTION_MS = 600_000
MAX_RETRY_MS = RETENTION_MS // 2
# Maximum range of sequence numbers from a client's oldest pending write to its newest.
MAX_SEQ_WINDOW = 10_000

_HEX_DIGITS = frozenset("0123456789abcdef")
_CLIENT_ID_CHARS = 32
_MAX_SEQ_DIGITS = 15

MAX_SEQ: int = 10**_MAX_SEQ_DIGITS - 1
"""The highest sequence number. A client may skip numbers."""


class SequencedKey(NamedTuple):
    """The parts of a ``client:ID:SEQ:LOW`` idempotency key."""

    # The client's id. Within the state machine's table, it is scoped: prefixed with the user.
    client: str
    seq: int
    # Every write below this number is settled. 0 < low_watermark <= seq < low_watermark + MAX_SEQ_WINDOW.
    low_watermark: int


def format_sequenced_key(client: str, seq: int, low_watermark: int) -> str:
    return f"client:{client}:{seq}:{low_watermark}"


def parse_sequenced_key(key: str) -> SequencedKey | None:
    """Parse a client-generated key. Return None if ``key`` is a user-supplied key instead."""
    if not key.startswith("client:"):
        return None
    match key.split(":"):
        case [_, client, seq, low] if len(client) == _CLIENT_ID_CHARS and _HEX_DIGITS.issuperset(client):
            parsed = SequencedKey(client, _parse_number_or_zero(seq), _parse_number_or_zero(low))
            return parsed if is_seq_in_window(parsed.seq, parsed.low_watermark) else None
        case _:
            return None


def is_seq_in_window(seq: int, oldest_pending_seq: int) -> bool:
    """Return whether a client may send write number ``seq``, given its oldest pending write."""
    return 0 < oldest_pending_seq <= seq < oldest_pending_seq + MAX_SEQ_WINDOW


def _parse_number_or_zero(text: str) -> int:
    """Parse a decimal number. If ``text`` is invalid, return 0, which ``is_seq_in_window`` rejects."""
    return int(text) if text.isascii() and text.isdigit() and len(text) <= _MAX_SEQ_DIGITS else 0
