"""Encoding of envelopes into frames, and decoding of the frames that arrive on a link (a peer connection).

An *envelope* is a consensus message with its sender, receiver and term. A *frame* is one WebSocket message.

The structs in ``consensus/messages.py`` define the format, and msgspec checks each field against its type.
This module adds the checks that types can't express, mainly the ordering of log entries. The payloads of
entries and command batches are opaque, except that membership entries are validated.
"""

from collections.abc import Iterable
from typing import Annotated, Any

from msgspec import Meta, Raw
from msgspec.msgpack import Decoder

from raftkv.consensus.membership import check_id, decode_membership
from raftkv.consensus.messages import (
    MAX_ARRAY_ITEMS,
    AppendEntries,
    ChangeMembers,
    Envelope,
    InstallSnapshot,
    LinkMessage,
    Promise,
    Propose,
)
from raftkv.consensus.types import EntryKind, NodeId, RegisterIncarnation, Term, WireStruct
from raftkv.transport.wire.control_frames import StatusFrame
from raftkv.transport.wire.frames import MAX_FRAME_BYTES, WireError, decode, encode

# Valid frames have far fewer entries. Checking millions would block the event loop.
MAX_FRAME_ENTRIES = 1 << 17


class _WireEnvelope(WireStruct, frozen=True):
    """The fields of an ``Envelope`` that are transmitted. The other fields matter only to the sender."""

    sender: NodeId
    receiver: NodeId
    term: Term
    message: LinkMessage


class _EnvelopeFrame(WireStruct, frozen=True, tag=1):
    envelopes: Annotated[list[_WireEnvelope], Meta(max_length=MAX_ARRAY_ITEMS)]


class _RawEnvelopeFrame(WireStruct, frozen=True, tag=1):
    """An ``_EnvelopeFrame`` of envelopes that are already encoded."""

    envelopes: list[Raw]


# A ``Promise`` is a vote in a Paxos election, which may carry the voter's log entries.
_MESSAGES_WITH_ENTRIES = (AppendEntries, Promise)
_LINK_FRAME_DECODER: Decoder[_EnvelopeFrame | StatusFrame] = Decoder(_EnvelopeFrame | StatusFrame)
_ENVELOPE_FRAME_DECODER = Decoder(_EnvelopeFrame)


def encode_envelope(envelope: Envelope) -> bytes:
    """Encode one envelope for ``join_envelopes``. Raises ``WireError`` if it exceeds a limit."""
    message = envelope.message
    if isinstance(message, InstallSnapshot):
        # Snapshots are streamed in separate HTTP requests (``snapshot_stream.py``).
        raise WireError("a snapshot can't be sent over a link")
    if isinstance(message, _MESSAGES_WITH_ENTRIES):
        _check_count_limit(len(message.entries), "entries")
    elif isinstance(message, Propose):
        _check_count_limit(len(message.batches), "batches")
    wire_envelope = _WireEnvelope(envelope.sender, envelope.receiver, envelope.term, message)
    return encode(wire_envelope, "message", MAX_FRAME_BYTES)


def join_envelopes(encoded: Iterable[bytes]) -> bytes:
    """Join results of ``encode_envelope`` into one frame. Raises ``WireError`` if it exceeds a limit."""
    frame = _RawEnvelopeFrame(list(map(Raw, encoded)))
    _check_count_limit(len(frame.envelopes), "envelopes")
    return encode(frame, "frame", MAX_FRAME_BYTES)


def encode_envelopes(envelopes: Iterable[Envelope]) -> bytes:
    """Encode all envelopes in one frame, in order. Raises ``WireError`` if a limit is exceeded."""
    return join_envelopes(map(encode_envelope, envelopes))


def decode_frame(data: bytes) -> list[Envelope] | dict[str, Any]:
    """Decode a frame, and return its list of envelopes or its status report. Raises ``WireError``.

    This handles every frame of a link except the first, the hello (see ``control_frames.py``).
    """
    frame = decode(_LINK_FRAME_DECODER, data, "frame", MAX_FRAME_BYTES)
    return frame.decode_status() if isinstance(frame, StatusFrame) else _validate_and_unpack_envelopes(frame)


def decode_envelopes(data: bytes) -> list[Envelope]:
    """Decode a frame that must contain envelopes. Raises ``WireError``."""
    return _validate_and_unpack_envelopes(decode(_ENVELOPE_FRAME_DECODER, data, "frame", MAX_FRAME_BYTES))


def _check_count_limit(count: int, label: str, limit: int = MAX_ARRAY_ITEMS) -> None:
    if count > limit:
        raise WireError(f"{count} {label} exceed the limit of {limit}")


def _validate_and_unpack_envelopes(frame: _EnvelopeFrame) -> list[Envelope]:
    """Validate the frame's contents, and convert them to ``Envelope`` objects. Raises ``WireError``."""
    envelopes = []
    entry_count = 0
    try:
        for envelope in frame.envelopes:
            message = envelope.message
            if isinstance(message, _MESSAGES_WITH_ENTRIES):
                entry_count += len(message.entries)
                _check_count_limit(entry_count, "entries in a frame", MAX_FRAME_ENTRIES)
                _check_entries(message, envelope.term)
            elif isinstance(message, ChangeMembers) and isinstance(message.change, RegisterIncarnation):
                # This change records a node's startup. Check the format of the two random ids in it.
                check_id(message.change.incarnation.directory_id)
                check_id(message.change.incarnation.id)
            envelopes.append(Envelope(envelope.sender, envelope.receiver, envelope.term, message))
    except ValueError as error:
        raise WireError(str(error)) from None
    return envelopes


def _check_entries(message: AppendEntries | Promise, sender_term: Term) -> None:
    """Raise ``ValueError`` unless the message's entries form a valid section of a log.

    Closing the link now is better than failing on an invalid entry later.
    """
    previous_term = message.prev_log_term
    for index, entry in enumerate(message.entries, message.prev_log_index + 1):
        if entry.index != index:
            raise ValueError(f"entry {entry.index} instead of {index}")
        term = entry.term
        if term < previous_term:
            raise ValueError(f"entry {index} of term {term} follows one of term {previous_term}")
        if term > sender_term:
            raise ValueError(f"an entry of term {term} in a message of term {sender_term}")
        previous_term = term
        if entry.kind is EntryKind.CONFIG:
            # Decode only to validate.
            decode_membership(entry.data)
