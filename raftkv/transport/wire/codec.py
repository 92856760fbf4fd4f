"""Encodes envelopes, messages and entries as frames, and decodes them.

An envelope is ``[group, sender, receiver, term, kind, field, ...]``, and an entry ``[index, term, kind,
time_ms, data]``. ``_CODECS`` is the table of messages.

- Decoding trusts nothing: every number, bool, id and length is checked, and so is the order of entries. Any
  error is a ``WireError``.
- This is a hot path with a few thousand frames per second: one msgpack call per frame, and no Python code per
  byte.
- The data of entries and proposed batches is opaque, except for memberships.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import fields
from operator import attrgetter
from typing import Any, NamedTuple, cast

from raftkv.consensus import messages
from raftkv.consensus.membership import check_address, decode_membership, encode_membership
from raftkv.consensus.types import (
    AddLearner,
    Change,
    ChangeStatus,
    Entry,
    EntryKind,
    Membership,
    Move,
    NodeId,
    Promote,
    RegisterRun,
    Remove,
    Run,
    SnapshotMeta,
)
from raftkv.transport.wire.frames import (
    MAX_ARRAY_ITEMS,
    FrameKind,
    WireError,
    check_name,
    check_numbers,
    open_frame,
    pack_frame,
    read_bool,
    read_text,
    show,
)

MAX_GROUP = (1 << 32) - 1
_MAX_DIGITS = 19  # the length of a 64-bit number

# Upper bounds for what surrounds the opaque bytes, so that a frame's size can be limited before encoding it.
# group, two ids, term, kind, an id or three numbers, two array headers
_ENVELOPE_BYTES = 5 + 2 * 66 + 9 + 1 + 66 + 5 + 5
_ENTRY_BYTES = 1 + 9 + 9 + 1 + 9 + 5
_BATCH_BYTES = 5
_CHANGE_BYTES = 10  # three small fields, and the headers of two ids and an address

_ENTRY_KINDS = {int(kind): kind for kind in EntryKind}
_STATUSES = {int(status): status for status in ChangeStatus}


def encode_envelopes(envelopes: Sequence[messages.Envelope]) -> bytes:
    """Encode all envelopes in one frame, in order. Raises ``WireError`` if one exceeds a limit."""
    return pack_frame(FrameKind.ENVELOPES, [_write_envelope(envelope) for envelope in envelopes])


def decode_envelopes(data: bytes) -> list[messages.Envelope]:
    """Decode a frame that must have envelopes. Raises ``WireError``."""
    kind, items = open_frame(data)
    if kind is not FrameKind.ENVELOPES:
        raise WireError(f"expected a frame of envelopes, got {kind.name.lower()}")
    return read_envelopes(items)


def read_envelopes(items: Sequence[Any]) -> list[messages.Envelope]:
    """Decode the items of an opened frame. Raises ``WireError``."""
    return [_read_envelope(item) for item in items]


def envelope_size(envelope: messages.Envelope) -> int:
    """An upper bound for the bytes that ``envelope`` adds to a frame: too high by 250, and 34 per entry."""
    message = envelope.message
    size = _ENVELOPE_BYTES
    if type(message) is messages.AppendEntries or type(message) is messages.Promise:
        for entry in message.entries:
            size += len(entry.data) + _ENTRY_BYTES
    elif type(message) is messages.Propose:
        for batch in message.batches:
            size += len(batch) + _BATCH_BYTES
    elif type(message) is messages.InstallSnapshot:
        size += len(encode_membership(message.membership)) + _BATCH_BYTES
    elif type(message) is messages.ChangeMembers:
        _, _, _, node, address, _, detail = _write_change_members(message)
        size += len(node) + len(address or "") + len(detail or "") + _CHANGE_BYTES
    elif type(message) is messages.HeartbeatReply:
        size += len(message.unfit.encode())
    elif type(message) is messages.ChangeMembersReply or type(message) is messages.TransferRejected:
        size += len(message.reason.encode()) + _BATCH_BYTES
    return size


def _write_envelope(envelope: messages.Envelope) -> list[Any]:
    message = envelope.message
    kind, write = _WRITERS[type(message)]
    return [envelope.group, envelope.sender, envelope.receiver, envelope.term, kind, *write(message)]


def _read_envelope(item: Any) -> messages.Envelope:
    if type(item) is not list or len(item) < 5:
        raise WireError(f"an envelope must be an array of at least 5, not {show(item)}")
    group, sender, receiver, term, kind, *values = item
    check_numbers((group, term))
    if group > MAX_GROUP:
        raise WireError(f"group {group} exceeds the limit of {MAX_GROUP}")
    check_name(sender)
    check_name(receiver)
    if type(kind) is not int or kind not in _READERS:
        raise WireError(f"unknown message kind {show(kind)}")
    count, read = _READERS[kind]
    if len(values) != count:
        raise WireError(f"message kind {kind} has {count} fields, not {len(values)}")
    message = read(values)
    if type(message) is messages.AppendEntries or type(message) is messages.Promise:
        last_term = message.entries[-1].term if message.entries else 0
        if last_term > term:
            raise WireError(f"an entry of term {last_term} in a message of term {term}")
    return messages.Envelope(group, sender, receiver, term, message)


# -- a writer and a reader per message; a reader gets the number of fields given in the table --------------


def _write_promise(message: messages.Promise) -> Iterable[Any]:
    entries = _write_entries(message.entries)
    heard = message.time_term, message.time_ms
    return message.granted, *heard, message.prev_log_index, message.prev_log_term, entries


def _read_promise(values: list[Any]) -> messages.Promise:
    granted, *numbers, items = values
    check_numbers(numbers)
    time_term, time_ms, index, term = numbers
    return messages.Promise(
        read_bool(granted), time_term, time_ms, index, term, _read_entries(items, index, term)
    )


def _write_append_entries(message: messages.AppendEntries) -> Iterable[Any]:
    entries = _write_entries(message.entries)
    return message.prev_log_index, message.prev_log_term, message.leader_commit, entries


def _read_append_entries(values: list[Any]) -> messages.AppendEntries:
    prev_log_index, prev_log_term, leader_commit, items = values
    check_numbers((prev_log_index, prev_log_term, leader_commit))
    entries = _read_entries(items, prev_log_index, prev_log_term)
    return messages.AppendEntries(prev_log_index, prev_log_term, entries, leader_commit)


def _write_entries(entries: Sequence[Entry]) -> list[Any]:
    if len(entries) > MAX_ARRAY_ITEMS:
        raise WireError(f"{len(entries)} entries exceed the limit of {MAX_ARRAY_ITEMS} per message")
    return [(entry.index, entry.term, entry.kind, entry.time_ms, entry.data) for entry in entries]


def _read_entries(items: Any, index: int, term: int) -> tuple[Entry, ...]:
    """Decode entries that follow the one at ``index``, which has ``term``."""
    if type(items) is not list:
        raise WireError(f"entries must be an array, not {show(items)}")
    entries = []
    for item in items:
        index += 1
        entry = _read_entry(item, index)
        # invalid in a log: closing the link now is better than a failure of the node later
        if entry.term < term:
            raise WireError(f"entry {index} of term {entry.term} follows one of term {term}")
        term = entry.term
        entries.append(entry)
    return tuple(entries)


def _read_entry(item: Any, expected: int) -> Entry:
    if type(item) is not list or len(item) != 5:
        raise WireError(f"an entry must be an array of 5, not {show(item)}")
    index, term, kind, time_ms, data = item
    check_numbers((index, term, kind, time_ms))
    if index != expected:
        raise WireError(f"entry {index} instead of {expected}")
    if kind not in _ENTRY_KINDS:
        raise WireError(f"unknown entry kind {kind}")
    if type(data) is not bytes:
        raise WireError(f"entry data must be bytes, not {show(data)}")
    if kind == EntryKind.CONFIG:
        _read_membership(data)
    return Entry(index, term, _ENTRY_KINDS[kind], time_ms, data)


def _read_membership(data: Any) -> Membership:
    if type(data) is not bytes:
        raise WireError(f"a membership must be bytes, not {show(data)}")
    try:
        return decode_membership(data)
    except ValueError as error:
        raise WireError(str(error)) from None


def _write_propose(message: messages.Propose) -> Iterable[Any]:
    if len(message.batches) > MAX_ARRAY_ITEMS:
        raise WireError(f"{len(message.batches)} batches exceed the limit of {MAX_ARRAY_ITEMS} per Propose")
    return (message.batches,)


def _read_propose(values: list[Any]) -> messages.Propose:
    batches = values[0]
    if type(batches) is not list:
        raise WireError(f"batches must be an array, not {show(batches)}")
    for batch in batches:
        if type(batch) is not bytes:
            raise WireError(f"a batch must be bytes, not {show(batch)}")
    return messages.Propose(tuple(batches))


def _write_install_snapshot(message: messages.InstallSnapshot) -> Iterable[Any]:
    meta = message.meta
    return meta.index, meta.term, meta.time_ms, encode_membership(message.membership)


def _read_install_snapshot(values: list[Any]) -> messages.InstallSnapshot:
    *numbers, membership = values
    check_numbers(numbers)
    return messages.InstallSnapshot(SnapshotMeta(*numbers), _read_membership(membership))


def _write_change_members(message: messages.ChangeMembers) -> tuple[Any, ...]:
    change: tuple[Any, ...]
    match message.change:
        case AddLearner(node, address, promote, replaces):
            change = 0, node, address, promote, replaces
        case Promote(node):
            change = 1, node, None, False, None
        case Remove(node):
            change = 2, node, None, False, None
        case Move(node, address):
            change = 3, node, address, False, None
        case RegisterRun(node, address, run):
            change = 4, node, address, False, f"{run.directory}/{run.number}/{run.id}"
    return message.context, message.force, *change


def _read_change_members(values: list[Any]) -> messages.ChangeMembers:
    context, force, kind, node, address, promote, detail = values
    check_numbers((context, kind))
    check_name(node)
    change: Change
    match kind:
        case 0:
            if detail is not None:
                check_name(detail)
            change = AddLearner(node, _read_address(address), read_bool(promote), detail)
        case 1:
            change = Promote(node)
        case 2:
            change = Remove(node)
        case 3:
            change = Move(node, _read_address(address))
        case 4:
            change = RegisterRun(node, _read_address(address), _read_run(detail))
        case _:
            raise WireError(f"unknown kind of membership change: {kind}")
    message = messages.ChangeMembers(context, change, read_bool(force))
    if list(_write_change_members(message)) != values:
        raise WireError(f"a membership change of kind {kind} has too many fields")
    return message


def _read_run(value: Any) -> Run:
    match value.split("/") if type(value) is str else ():
        case [directory, number, run_id] if number.isdecimal() and len(number) <= _MAX_DIGITS:
            check_name(directory)
            check_name(run_id)
            return Run(directory, int(number), run_id)
    raise WireError(f"a run must be a directory, a number and an id, not {show(value)}")


def _read_address(value: Any) -> str:
    if type(value) is not str:
        raise WireError(f"an address must be text, not {show(value)}")
    try:
        return check_address(value)
    except ValueError as error:
        raise WireError(str(error)) from None


def _read_target(value: Any) -> NodeId | None:
    if value is not None:
        check_name(value)
    return cast(NodeId | None, value)


def _read_status(value: Any) -> ChangeStatus:
    if type(value) is not int or value not in _STATUSES:
        raise WireError(f"unknown status {show(value)}")
    return _STATUSES[value]


class _Codec(NamedTuple):
    """How a kind of message is sent."""

    message: type[messages.Message]
    fields: int
    write: Callable[[Any], Iterable[Any]]  # message -> its fields, in the order of docs/internals/protocol.md
    read: Callable[[list[Any]], messages.Message]  # ``fields`` unchecked values -> message, or WireError


def _plain(message: type[Any], **readers: Callable[[Any], Any]) -> _Codec:
    """For a message whose fields are sent in the order of its class. Those without a reader are numbers.
    NB: the annotations can't tell, as mypyc changes them (findings/mypyc-dataclass-annotations.sh).
    """
    names = [each.name for each in fields(message)]
    others = [(names.index(name), reader) for name, reader in readers.items()]
    numbers = [at for at, name in enumerate(names) if name not in readers]

    def read(values: list[Any]) -> messages.Message:
        check_numbers([values[at] for at in numbers] if others else values)
        for at, read_field in others:
            values[at] = read_field(values[at])
        return cast(messages.Message, message(*values))

    get: Callable[[Any], Any] = attrgetter(*names)  # NB: it returns a single value without a tuple around it
    return _Codec(message, len(names), get if len(names) > 1 else lambda sent: (get(sent),), read)


_CODECS = {  # the numbers are sent to peers: never change or reuse them
    0: _plain(messages.PreVote),
    1: _plain(messages.PreVoteReply, granted=read_bool),
    2: _plain(messages.RequestVote, transfer=read_bool),
    3: _plain(messages.RequestVoteReply, granted=read_bool),
    4: _Codec(messages.AppendEntries, 4, _write_append_entries, _read_append_entries),
    5: _plain(messages.AppendEntriesReply),
    6: _plain(messages.AppendEntriesRefusal),
    7: _plain(messages.Heartbeat),
    8: _plain(messages.HeartbeatReply, unfit=read_text, is_slow=read_bool),
    9: _plain(messages.ReadIndex),
    10: _plain(messages.ReadIndexReply),
    11: _Codec(messages.Propose, 1, _write_propose, _read_propose),
    12: _plain(messages.TransferLeadership, target=_read_target),
    13: _Codec(messages.TimeoutNow, 0, lambda message: (), lambda values: messages.TimeoutNow()),
    14: _Codec(messages.InstallSnapshot, 4, _write_install_snapshot, _read_install_snapshot),
    15: _Codec(messages.ChangeMembers, 7, _write_change_members, _read_change_members),
    16: _plain(messages.ChangeMembersReply, status=_read_status, reason=read_text),
    17: _plain(messages.LeaseGrant),
    18: _plain(messages.LeaseRead),
    19: _plain(messages.TransferRejected, reason=read_text),
    20: _plain(messages.WouldPromise),
    21: _plain(messages.Prepare, transfer=read_bool),
    22: _Codec(messages.Promise, 6, _write_promise, _read_promise),
}

_WRITERS = {codec.message: (number, codec.write) for number, codec in _CODECS.items()}
_READERS = {number: (codec.fields, codec.read) for number, codec in _CODECS.items()}
