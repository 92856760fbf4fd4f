"""What the log contains: commands, and batches of them that are applied exactly once (decision 10).

A command is a ``CommandStruct`` with a tag. It stays an object until it is proposed. Then it is encoded, and
is opaque bytes until the state machine decodes it. ``operations``, ``etcd`` and ``steps`` define further
commands. A new one needs a new feature level (``features``).

A node combines the commands that its clients send in one turn into a *batch*. It may have to submit the same
batch to several leaders, because it can't know which of them committed it, so the log may contain it more
than once. Therefore each batch has an id:

- ``node`` and ``incarnation``: the node and the run that created it. Batches of earlier runs are dropped once
  one of a later run was applied.
- ``seq``: 1, 2, 3 ... within that run.
- ``low``: the low watermark. The node has seen all batches with a smaller seq applied, or has given them up,
  so they are dropped if they appear later. ``AppliedBatches`` only has to remember the batches at or above it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from struct import pack, unpack
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeVar

from msgspec import DecodeError, Meta, Raw, Struct
from msgspec.msgpack import Decoder, Encoder

from raftkv.state_machine.commands.base import CommandStruct, Keyless, KeySpan
from raftkv.state_machine.commands.cost import MAX_WORK
from raftkv.state_machine.commands.etcd import EtcdCommand, EtcdImport
from raftkv.state_machine.commands.operations import Delete, Operation, Put
from raftkv.state_machine.commands.steps import ShardingStep
from raftkv.state_machine.store.lease import MAX_CHOSEN_ID, MAX_TTL_MS, MIN_TTL_MS

BATCH_VERSION: Final = 3
# The range of sequence numbers from a client's first unsettled write to its last is limited to this.
MAX_SEQ_WINDOW = 10_000
_MAX_REASON_CHARS = 200
# This time is in the year 6429.
_MAX_WALL_MS = 1 << 47

T = TypeVar("T")


class Grant(Keyless, frozen=True, tag=12):
    """Create a lease with the id ``lease``, or with the next free id if that is 0.

    In a sharded store, ``key`` is one of the keys that the lease is for.
    """

    lease: Annotated[int, Meta(ge=0, le=MAX_CHOSEN_ID)]
    ttl_ms: Annotated[int, Meta(ge=MIN_TTL_MS, le=MAX_TTL_MS)]
    key: bytes | None = None


class KeepAlive(Keyless, frozen=True, tag=13):
    """Restart a lease's time to live."""

    lease: int


class Revoke(Keyless, frozen=True, tag=14):
    """End a lease, and delete its keys."""

    lease: int


class Compact(Keyless, frozen=True, tag=15):
    """Discard the history before ``revision``, which itself stays readable."""

    revision: int


class Trim(Keyless, frozen=True, tag=21):
    """Like ``Compact``, but only for the history in memory.

    The nodes' archives still serve the discarded revisions.
    """

    revision: int


class Purge(Keyless, frozen=True, tag=22):
    """Erase the old versions of a key from the nodes' archives, and trim all history in memory.

    A purge takes a revision, which has no changes. Unless ``prefix`` is empty, all keys with that prefix are
    purged, too. Only nodes up to 0.2.0 propose a prefix, and their logs must still replay.
    """

    key: bytes
    prefix: bytes = b""


class Tick(Keyless, frozen=True, tag=4):
    """Do nothing but advance the cluster time."""


class Custom(Keyless, frozen=True, tag=64):
    """A command of a custom state machine."""

    data: bytes


BatchableCommand = Operation | Grant | KeepAlive | Revoke | Compact | Tick | Custom
"""What a ``Batch`` may contain."""


class Batch(CommandStruct, frozen=True, tag=10):
    """Independent commands of one request, which are executed in order, and share a work budget."""

    commands: Sequence[BatchableCommand]

    def spans(self) -> Iterator[KeySpan]:
        for command in self.commands:
            yield from command.spans()


class Etcd(CommandStruct, frozen=True, tag=18):
    """A command of etcd's API."""

    command: EtcdCommand

    def spans(self) -> Iterator[KeySpan]:
        return self.command.spans()

    def describe(self) -> dict[str, Any]:
        return self.command.describe()


UserCommand = BatchableCommand | Batch | Etcd | Purge
"""What a request can ask for."""


class Once(Keyless, frozen=True, tag=11):
    """Apply ``command`` only once for an idempotency key that a user has set (``state_machine/idempotency/keys.py``)."""

    idempotency_key: str
    fingerprint: bytes
    command: UserCommand


class OnceForClient(Keyless, frozen=True, tag=16):
    """Apply ``command`` only once as the write ``seq`` of a client (``state_machine/idempotency/numbered_keys.py``)."""

    client: str
    seq: int
    low: int
    fingerprint: bytes
    command: UserCommand

    def __post_init__(self) -> None:
        if not is_seq_in_window(self.seq, self.low):
            raise ValueError("the numbers of a client's write are out of range")


def is_seq_in_window(seq: int, low: int) -> bool:
    """Whether a client can send the write ``seq`` while ``low`` is its first unsettled one."""
    return 0 < low <= seq < low + MAX_SEQ_WINDOW


class AsUser(Keyless, frozen=True, tag=19):
    """Execute ``command`` on behalf of ``user``. The state machine checks no permissions.

    The command's changes, its idempotency key and its new leases belong to that user
    (``state_machine/store/fair_share.py``).
    """

    user: str
    command: UserCommand | Once | OnceForClient


class Level(Keyless, frozen=True, tag=3):
    """All members now support this feature level."""

    level: Annotated[int, Meta(gt=0)]


class FromHome(Keyless, frozen=True, tag=17):
    """A step of a sharded store. ``home``: the incarnation of the home cluster that sends it."""

    home: str
    step: ShardingStep

    def describe(self) -> dict[str, Any]:
        step = self.step.describe()
        return {**step, "op": f"shards_{self.step.op}", "home": self.home}


Command = UserCommand | Once | OnceForClient | AsUser | Level | Trim | FromHome


def is_plain_write(command: Command) -> bool:
    """Whether ``command`` is a put without a lease, or a delete. Such commands need no work budget."""
    return type(command) is Delete or (type(command) is Put and not (command.lease or command.ttl_ms))


# -- encoding ----------------------------------------------------------------------------------------------

_encode = Encoder().encode
_command_decoder: Decoder[Command] = Decoder(Command)
_step_decoder: Decoder[ShardingStep] = Decoder(ShardingStep)
_import_decoder = Decoder(EtcdImport)
_raw_fields_decoder = Decoder(list[Raw])

KEEP_ALIVE_TAG = KeepAlive.__struct_config__.tag
_WRAPPER_TAGS = {wrapper.__struct_config__.tag for wrapper in (AsUser, Once, OnceForClient)}


def encode(command: Command | ShardingStep | EtcdImport) -> bytes:
    """Encodes a command for the log, or a part of a command for the node that proposes it."""
    return _encode(command)


def decode(data: bytes | memoryview) -> Command:
    """The inverse of ``encode``. Raises ValueError."""
    return _decode(_command_decoder, data)


def peek_tag(data: bytes | memoryview) -> int:
    """Return the tag of a command from ``encode``, from inside the wrappers for a user and for idempotency.

    This is much cheaper than ``decode``. It never raises: the result for a malformed command is arbitrary.
    """
    try:
        # The array's header and the tag take one byte each. A wrapper's last field is its command.
        while data[1] in _WRAPPER_TAGS:
            data = memoryview(_raw_fields_decoder.decode(data)[-1])
        return data[1]
    except (DecodeError, IndexError, RecursionError):
        return 0


def decode_step(data: bytes) -> ShardingStep:
    """The inverse of ``encode``. Raises ValueError."""
    return _decode(_step_decoder, data)


def decode_import(data: bytes) -> EtcdImport:
    """The inverse of ``encode``. Raises ValueError."""
    return _decode(_import_decoder, data)


def _decode(decoder: Decoder[T], data: bytes | memoryview) -> T:
    try:
        return decoder.decode(data)
    except (DecodeError, UnicodeDecodeError) as error:
        raise ValueError(str(error)[:_MAX_REASON_CHARS]) from None
    except RecursionError:
        # NB: how deep a node gets depends on its stack. All nodes reject the command nevertheless, because
        # only transactions can be nested, and they limit their depth.
        raise ValueError("transactions are nested too deeply") from None


# -- batches -----------------------------------------------------------------------------------------------


class BatchId(NamedTuple):
    """Identifies a batch (decision 2). ``low`` is the ``seq`` of its node's oldest unanswered batch."""

    node: str
    incarnation: int
    seq: int
    low_watermark: int


class LoggedBatch(Struct, array_like=True, forbid_unknown_fields=True):
    """A batch as it is in the log. ``wall_ms`` is the time of its creation, or 0 (``archive/clock.py``)."""

    version: Literal[3]
    node: str
    incarnation: int
    seq: int
    low_watermark: int
    work_limit: int
    # Each command is encoded separately, so that a malformed command can't spoil the others.
    commands: list[memoryview]
    wall_ms: Annotated[int, Meta(ge=0, lt=_MAX_WALL_MS)] = 0

    @property
    def id(self) -> BatchId:
        return BatchId(self.node, self.incarnation, self.seq, self.low_watermark)


_batch_decoder = Decoder(LoggedBatch)


def encode_batch(
    batch: BatchId, commands: Sequence[bytes], work_limit: int = MAX_WORK, wall_ms: int = 0
) -> bytes:
    """Encodes a ``LoggedBatch`` as MessagePack."""
    stamp = (wall_ms,) if 0 < wall_ms < _MAX_WALL_MS else ()
    return _encode((BATCH_VERSION, *batch, work_limit, commands, *stamp))


def decode_batch(data: bytes) -> LoggedBatch:
    """The inverse of ``encode_batch``. Raises ValueError."""
    try:
        return _decode(_batch_decoder, data)
    except ValueError as error:
        raise ValueError(f"not a batch of version {BATCH_VERSION}: {error}") from None


@dataclass(slots=True)
class _NodeSession:
    incarnation: int
    low_watermark: int = 1
    # This set is only used for membership tests, so its order doesn't matter.
    applied_seqs: set[int] = field(default_factory=set)


class AppliedBatches:
    """Records which batches have been applied."""

    def __init__(self) -> None:
        self._sessions: dict[str, _NodeSession] = {}

    def __len__(self) -> int:
        return len(self._sessions)

    def record_if_new(self, batch: BatchId) -> bool:
        """Whether ``batch`` must be applied now. If so, it is recorded as applied."""
        row = self._sessions.get(batch.node)
        if row is None or batch.incarnation > row.incarnation:
            row = self._sessions[batch.node] = _NodeSession(batch.incarnation)
        if (
            batch.incarnation < row.incarnation
            or batch.seq < row.low_watermark
            or batch.seq in row.applied_seqs
        ):
            return False
        row.applied_seqs.add(batch.seq)
        if batch.low_watermark > row.low_watermark:
            row.low_watermark = batch.low_watermark
            row.applied_seqs = {seq for seq in row.applied_seqs if seq >= batch.low_watermark}
        return True

    def export_rows(self) -> list[list[Any]]:
        """Returns ``[node, incarnation, low, applied]`` for each node, in order, for a snapshot.

        ``applied_seqs`` has 8 bytes per sequence number.
        """
        return [
            [
                node,
                row.incarnation,
                row.low_watermark,
                pack(f"<{len(row.applied_seqs)}Q", *sorted(row.applied_seqs)),
            ]
            for node, row in sorted(self._sessions.items())
        ]

    def restore_row(self, values: list[Any]) -> None:
        """Add a row that ``export_rows`` has returned, in the same order. Raises ValueError if it is invalid."""
        match values:
            case [str(node), int(incarnation), int(low), bytes(packed)] if len(packed) % 8 == 0:
                applied = unpack(f"<{len(packed) // 8}Q", packed)
            case _:
                raise ValueError("not a session")
        if type(incarnation) is not int or type(low) is not int or low < 1:
            raise ValueError("a session has invalid numbers")
        if applied and (applied[0] < low or any(one >= other for one, other in pairwise(applied))):
            raise ValueError("a session's applied numbers are out of order or below its lowest")
        if self._sessions and node <= next(reversed(self._sessions)):
            raise ValueError("sessions are out of order")
        self._sessions[node] = _NodeSession(incarnation, low, set(applied))
