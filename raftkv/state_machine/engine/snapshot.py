"""The snapshot format of the state machine (docs/internals/snapshots.md): exports it as chunks, and restores
it.

Every chunk is a flat msgpack array. Version 3 has these, in order:

- ``StateHeader``, followed by ``Timeline.export_values``,
- for each node with a session, ordered by name: ``[node, incarnation, low, applied]``, where ``applied`` has
  8 little-endian bytes per number, in order,
- leases, ordered by id: ``[id, ttl_ms, expires_ms, origin ...]`` (see ``Lease.origin``),
- idempotency keys, oldest first: ``[name, time_ms, fingerprint, result ...]``,
- clients with their idempotency keys, longest idle first: ``[client, used_ms, low, outcomes ...]``, where
  ``outcomes`` is a msgpack array ``[seq, time_ms, fingerprint, result ...]``,
- the history, oldest first: ``[begun_ms, revision, key, new, old ...]``. ``begun_ms`` is the time when a
  block began, or nil if the chunk continues a block. ``old`` is False if the previous change of the same key
  has it as ``new``,
- the keys, in order: ``[key, row, key, row ...]``, with at most ``store_snapshot.MAX_CHUNK_ROWS`` rows in the
  layout of ``row``.

Version 4 is written only if etcd's API has a state of its own. That is its second chunk:
``EtcdState.export_values``.

Chunks must be fed exactly as they were exported. The storage layer detects changed bytes by checksums. The
checks here ensure that the result is a state that some log leads to, and that a chunk can't allocate more
memory than it fills.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from operator import ge
from typing import Any, Generic, NamedTuple, TypeVar

import msgpack

from raftkv.state_machine.commands.features import FEATURE_LEVEL, OLDEST_LEVEL
from raftkv.state_machine.engine.custom_chunks import (
    CustomChunkDecoder,
    StateMachineMismatch,
    is_custom_chunk,
)
from raftkv.state_machine.engine.state import MachineState
from raftkv.state_machine.engine.timeline import Timeline
from raftkv.state_machine.idempotency.numbered_keys import pack_client, unpack_client
from raftkv.state_machine.idempotency.stored_result import StoredResult
from raftkv.state_machine.store.history import ChangeHistory
from raftkv.state_machine.store.lease import (
    MAX_CHOSEN_ID,
    MAX_ID,
    MAX_TIME_MS,
    PAUSED_WITHOUT_SHARD_MS,
    Lease,
)
from raftkv.state_machine.store.row import MAX_REVISION, check_row, has_lease, unpack_lease_id
from raftkv.state_machine.store.store_snapshot import MAX_CHUNK_ROWS

VERSION = 4
# This version is written if etcd's API has no state of its own.
VERSION_WITHOUT_ETCD = 3

# This leaves room to distinguish the head of a later version from garbage.
_MAX_HEADER_VALUES = 64
_ETCD_SECTION = "states of etcd's API"
CHUNK_VALUES = 1_024
_CHUNK_BYTES = 64 << 10

Machine = TypeVar("Machine")


class StateHeader(NamedTuple):
    """The first chunk of a snapshot. Fields with plural names are the numbers of rows that follow."""

    version: int
    revision: int
    keys: int
    sessions: int
    level: int
    time_ms: int
    compacted: int
    checksum: int
    next_lease: int
    leases: int
    idempotency_keys: int
    changes: int
    restored_revision: int
    clients: int


class UnknownSnapshotVersion(ValueError):
    """The chunks have another version, probably a later one. They aren't damaged."""


# -- export ------------------------------------------------------------------------------------------------


class StateExporter(Iterator[bytes]):
    """The chunks of a state machine as it was when this object was created, whatever is applied meanwhile.

    Each ``next`` does a limited amount of work, about a millisecond, however many keys there are. It returns
    an empty chunk if no chunk is complete yet; skip those. ``close`` ends it early. An export that is neither
    read to its end nor closed keeps using memory with every write.
    """

    def __init__(self, machine: MachineState) -> None:
        """Raises RuntimeError if ``store.MAX_OPEN_SNAPSHOTS`` other exports are still open."""
        self._store = machine.store
        self._snapshot = machine.store.snapshot()
        self._pack: Callable[[list[Any]], bytes] = msgpack.Packer().pack
        # The revision and the number of keys of the exported store.
        self.revision, self.keys = self._snapshot.revision, self._snapshot.key_count
        sessions = machine.sessions.export_rows()
        etcd = machine.etcd.export_values()
        more, rest = _export_metadata(machine, machine.store.history)
        head = list(
            StateHeader(
                VERSION if etcd else VERSION_WITHOUT_ETCD, self.revision, self.keys, len(sessions), **more
            )
        )
        head += machine.timeline.export_values()
        self._metadata_chunks = chain([head, etcd] if etcd else [head], sessions, rest)
        self._is_closed = False

    def __next__(self) -> bytes:
        values = next(self._metadata_chunks, None)
        if values is not None:
            return self._pack(values)
        if self._snapshot.is_exhausted:
            self.close()
        if self._is_closed:
            raise StopIteration
        piece = self._snapshot.read_chunk()
        return self._pack(piece) if piece else b""

    @property
    def retained_bytes(self) -> int:
        """The size of the unexported rows that were changed or removed since the export began."""
        return self._snapshot.retained_bytes

    def close(self) -> None:
        """Free the memory and end the export. Can be called repeatedly."""
        self._metadata_chunks = chain()
        self._is_closed = True
        self._store.release_snapshot(self._snapshot)


def _export_metadata(
    machine: MachineState, history: ChangeHistory
) -> tuple[dict[str, int], Iterator[list[Any]]]:
    """Returns the head's fields and the chunks for all state except the sessions and the keys."""
    leases = machine.leases.rows()
    idempotency_keys = machine.idempotency_keys.export_rows()
    blocks = history.export_blocks()
    clients = machine.numbered_keys.export_rows()
    head = {
        "level": machine.feature_level,
        "time_ms": machine.time_ms,
        "compacted": history.compacted,
        "checksum": history.checksum,
        "next_lease": machine.leases.next_id,
        "leases": len(machine.leases),
        "idempotency_keys": len(idempotency_keys),
        "changes": len(history),
        "restored_revision": machine.store.restored_revision,
        "clients": len(clients),
    }
    lease_rows = ((lease, row.ttl_ms, row.expires_ms, row.origin) for lease, row in leases)
    result_rows = ((name, *outcome) for name, outcome in idempotency_keys)
    client_rows = map(pack_client, clients)
    return head, chain(
        _chunk_rows(lease_rows), _chunk_rows(result_rows), _chunk_rows(client_rows), _chunk_history(blocks)
    )


def _chunk_rows(rows: Iterable[tuple[Any, ...]]) -> Iterator[list[Any]]:
    piece: list[Any] = []
    size = 0
    for row in rows:
        piece += row
        size += sum([len(part) for part in row if type(part) is bytes])
        if len(piece) >= CHUNK_VALUES or size >= _CHUNK_BYTES:
            yield piece
            piece = []
            size = 0
    if piece:
        yield piece


def _chunk_history(blocks: list[tuple[int, list[Any]]]) -> Iterator[list[Any]]:
    last: dict[bytes, bytes | None] = {}

    def rows(changes: list[Any]) -> Iterator[tuple[Any, ...]]:
        for revision, key, old, new in changes:
            # NB: ``old`` can differ from the key's previous row, if the key was in another group meanwhile.
            yield revision, key, new, False if key in last and last[key] == old else old
            last[key] = new

    for begun_ms, changes in blocks:
        begins: int | None = begun_ms
        for piece in _chunk_rows(rows(changes)):
            yield [begins, *piece]
            begins = None


# -- restore -----------------------------------------------------------------------------------------------


class StateRestorer(Generic[Machine]):
    """Builds the state of a state machine from its chunks; ``install`` makes a machine of it.

    ``feed`` and ``finish`` raise ValueError with the reason if the chunks aren't valid. Then everything that
    was fed is lost.
    """

    def __init__(self, install: Callable[[MachineState], Machine]) -> None:
        self._state = MachineState()
        self._install = install
        self._last_key: bytes | None = None
        # The latest row of each key in the history so far.
        self._latest_rows: dict[bytes, bytes | None] = {}
        # The number of rows of each kind, in the order of their chunks.
        self._expected_counts: dict[str, int] = {}
        # How many of these rows are still missing.
        self._remaining_counts: dict[str, int] = {}
        self._next_handler: Callable[[bytes], None] = self._load_header

    def feed(self, chunk: bytes) -> None:
        """Take the next chunk; empty ones are ignored. The work depends only on this chunk's size."""
        if not chunk:
            return
        # If this chunk is invalid, ``_reject_chunk`` stays in place and rejects all further chunks.
        take, self._next_handler = self._next_handler, _reject_chunk
        take(chunk)
        self._next_handler = self._chunk_handler(
            next((kind for kind, left in self._remaining_counts.items() if left), "keys")
        )

    def finish(self) -> Machine:
        """Install the state and return the result. This is quick. No chunk can be fed afterwards."""
        take, self._next_handler = self._next_handler, _reject_chunk
        if take == self._load_header:
            raise ValueError("no chunk was fed")
        if take == _reject_chunk:
            take(b"")
        for kind, wanted in self._expected_counts.items():
            if self._remaining_counts[kind]:
                raise ValueError(
                    f"only {wanted - self._remaining_counts[kind]} of {wanted} {kind.replace('_', ' ')} were found"
                )
        self._latest_rows.clear()
        return self._install(self._state)

    def _chunk_handler(self, kind: str) -> Callable[[bytes], None]:
        return {
            _ETCD_SECTION: self._load_etcd_state,
            "sessions": self._load_session,
            "leases": self._load_leases,
            "idempotency_keys": self._load_idempotency_keys,
            "clients": self._load_clients,
            "changes": self._load_changes,
            "keys": self._load_rows,
        }[kind]

    def _load_header(self, chunk: bytes) -> None:
        head = decode_state_header(chunk)
        machine = self._state
        machine.store.revision = head.revision
        if head.level > FEATURE_LEVEL:
            raise UnknownSnapshotVersion(
                f"feature level {head.level} (this release supports {FEATURE_LEVEL})"
            )
        if head.level < OLDEST_LEVEL or max(head.compacted, head.restored_revision) > head.revision:
            raise ValueError("the first chunk has invalid numbers")
        machine.feature_level, machine.time_ms = head.level, head.time_ms
        machine.leases.next_id = head.next_lease
        machine.store.history = ChangeHistory(head.compacted, head.checksum)
        machine.store.restored_revision = head.restored_revision
        machine.timeline = timeline = Timeline.from_values(
            unpack_chunk(chunk, _MAX_HEADER_VALUES)[len(head) :]
        )
        if max(timeline.begins_after, timeline.compacted, timeline.purged) > head.revision:
            raise ValueError("the first chunk has invalid numbers")
        if timeline.begins_after < head.restored_revision:
            timeline.start_history_at(head.restored_revision)
        counted = ("sessions", "leases", "idempotency_keys", "clients", "changes", "keys")
        self._expected_counts = {_ETCD_SECTION: int(head.version == VERSION)} | {
            kind: getattr(head, kind) for kind in counted
        }
        self._remaining_counts = self._expected_counts.copy()

    def _load_etcd_state(self, chunk: bytes) -> None:
        self._state.etcd.restore_values(unpack_chunk(chunk, CHUNK_VALUES))
        self._remaining_counts[_ETCD_SECTION] -= 1

    def _load_session(self, chunk: bytes) -> None:
        self._state.sessions.restore_row(unpack_chunk(chunk, 4))
        self._remaining_counts["sessions"] -= 1

    def _load_leases(self, chunk: bytes) -> None:
        leases = self._state.leases
        for lease, ttl_ms, expires_ms, origin in self._decode_rows(chunk, "leases"):
            if not all(type(each) is int for each in (lease, ttl_ms, expires_ms)):
                raise ValueError("not a lease")
            is_possible = 0 != lease <= MAX_ID and not leases.next_id <= lease <= MAX_CHOSEN_ID
            has_times = 0 < ttl_ms < MAX_TIME_MS and -MAX_TIME_MS < expires_ms <= PAUSED_WITHOUT_SHARD_MS
            if not is_possible or not has_times or leases.get(lease) is not None:
                raise ValueError("a lease has invalid numbers")
            leases.add(lease, Lease.from_origin(ttl_ms, expires_ms, origin))

    def _load_idempotency_keys(self, chunk: bytes) -> None:
        table = self._state.idempotency_keys
        for name, time_ms, fingerprint, result in self._decode_rows(chunk, "idempotency_keys"):
            sound = type(name) is str and type(time_ms) is int
            if not sound or type(fingerprint) is not bytes or type(result) is not bytes:
                raise ValueError("not an idempotency key")
            if table.get(name) is not None:
                raise ValueError("an idempotency key is repeated")
            table.add(name, StoredResult(time_ms, fingerprint, result).validate())

    def _load_clients(self, chunk: bytes) -> None:
        for row in self._decode_rows(chunk, "clients"):
            self._state.numbered_keys.restore_row(unpack_client(row))

    def _load_changes(self, chunk: bytes) -> None:
        history = self._state.store.history
        last = self._latest_rows
        before = max(history.last_revision, history.compacted + 1)
        values = unpack_chunk(chunk, CHUNK_VALUES * 2)
        begun_ms = values[0] if values else None
        rows = values[1:]
        changes = []
        if type(begun_ms) is not int and (begun_ms is not None or not last):
            raise ValueError("a piece of the history without a beginning")
        for revision, key, new, old in self._split_into_rows(rows, 4, "changes"):
            if type(revision) is not int or not before <= revision <= self._state.store.revision:
                raise ValueError("the history's revisions are out of order")
            if type(key) is not bytes or (old is False and key not in last):
                raise ValueError("not a change")
            former = last[key] if old is False else old
            for row in (former, new):
                if type(row) is bytes:
                    check_row(row, revision)
                elif row is not None:
                    raise ValueError("not a row")
            if new is None and former is None:
                raise ValueError("a change in the history changes nothing")
            changes.append((revision, key, former, new))
            last[key], before = new, revision
        history.import_changes(changes, begun_ms)
        history.time_ms = self._state.time_ms

    def _load_rows(self, chunk: bytes) -> None:
        values = unpack_chunk(chunk, 2 * MAX_CHUNK_ROWS)
        self._count_rows(values, 2, "keys")
        if set(map(type, values)) != {bytes}:
            raise ValueError("a key or row is not bytes")
        keys = values[::2]
        rows = values[1::2]
        in_order = keys if self._last_key is None else [self._last_key, *keys]
        if any(map(ge, in_order, in_order[1:])):
            raise ValueError("keys are out of order")
        revision = self._state.store.revision
        changed = self._latest_rows
        for row in rows:
            check_row(row, revision)
        if not all(map(self._state.leases.get, set(map(unpack_lease_id, filter(has_lease, rows))))):
            raise ValueError("a key is attached to a lease that doesn't exist")
        # Let the store and the history share equal rows in memory, as on the node that exported them.
        if not changed.keys().isdisjoint(keys):
            pairs = zip(map(changed.get, keys), rows, strict=True)
            rows = [in_history if in_history == row else row for in_history, row in pairs]
        self._append_rows(keys, rows)
        self._last_key = keys[-1]

    def _append_rows(self, keys: list[bytes], rows: list[bytes]) -> None:
        self._state.store.extend(keys, rows)

    def _decode_rows(self, chunk: bytes, kind: str) -> Iterator[tuple[Any, ...]]:
        return self._split_into_rows(unpack_chunk(chunk, CHUNK_VALUES + 4), 4, kind)

    def _split_into_rows(self, values: list[Any], width: int, kind: str) -> Iterator[tuple[Any, ...]]:
        """Divide ``values`` into rows of ``width``, and count them."""
        self._count_rows(values, width, kind)
        each = iter(values)
        return zip(*[each] * width, strict=True)

    def _count_rows(self, values: list[Any], width: int, kind: str) -> None:
        if not values or len(values) % width:
            raise ValueError("a chunk has no rows, or an incomplete one")
        self._remaining_counts[kind] -= len(values) // width
        if self._remaining_counts[kind] < 0:
            raise ValueError(f"more than {self._expected_counts[kind]} {kind}")


class SnapshotChecker(StateRestorer[None]):
    """Checks chunks as ``StateRestorer`` does, but keeps only statistics. Also accepts custom state."""

    def __init__(self) -> None:
        super().__init__(lambda machine: None)
        # The number of keys that were fed so far.
        self.keys = 0
        self._custom_decoder: CustomChunkDecoder | None = None

    def feed(self, chunk: bytes) -> None:
        if (
            self._custom_decoder is None
            and self._next_handler == self._load_header
            and is_custom_chunk(chunk)
        ):
            self._custom_decoder = CustomChunkDecoder()
        if chunk and self._custom_decoder is not None and not self._custom_decoder.is_complete:
            self._append_custom_state(self._custom_decoder.decode(chunk))
        else:
            super().feed(chunk)

    def _append_custom_state(self, piece: bytes) -> None:
        """Receive the next piece of the custom state. This is a hook for subclasses."""

    @property
    def custom_state_bytes(self) -> int | None:
        """The size of the custom state, or None if the cluster has no custom state machine."""
        return None if self._custom_decoder is None else self._custom_decoder.size_bytes

    @property
    def revision(self) -> int:
        """The revision of the store."""
        return self._state.store.revision

    def _append_rows(self, keys: list[bytes], rows: list[bytes]) -> None:
        for key, row in zip(keys, rows, strict=True):
            self._append_row(key, row)

    def _append_row(self, key: bytes, row: bytes) -> None:
        self.keys += 1


def decode_state_header(chunk: bytes) -> StateHeader:
    """Decode the first chunk. Raises ``UnknownSnapshotVersion``, or ValueError if it is invalid."""
    if is_custom_chunk(chunk):
        raise StateMachineMismatch(
            "the snapshot has a custom state machine, but this node has none. Start the node from your "
            "program, with Node(config, machine)"
        )
    values = unpack_chunk(chunk, _MAX_HEADER_VALUES)
    if not values or not all(type(value) is int for value in values):
        raise ValueError("the first chunk has other values than numbers")
    version = values[0]
    if version not in (VERSION_WITHOUT_ETCD, VERSION):
        raise UnknownSnapshotVersion(f"snapshot version {version} (this release reads {VERSION})")
    if len(values) < len(StateHeader._fields):
        raise ValueError(f"the first chunk has {len(values)} numbers instead of {len(StateHeader._fields)}")
    if not all(0 <= value <= MAX_REVISION for value in values):
        raise ValueError("the first chunk has invalid numbers")
    return StateHeader(*values[: len(StateHeader._fields)])


def _reject_chunk(chunk: bytes) -> None:
    raise ValueError("an earlier chunk was invalid, or the restore is finished")


def unpack_chunk(chunk: bytes, max_values: int) -> list[Any]:
    """Decode a chunk without checking its values. ``max_values`` limits the length of any array in it,
    because msgpack allocates memory for the claimed length before it reads the elements.
    """
    try:
        values = msgpack.unpackb(chunk, max_array_len=max_values, max_map_len=0, max_ext_len=0)
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise ValueError(f"a chunk can't be decoded: {error}") from None
    if not isinstance(values, list):
        raise ValueError("a chunk is not an array")
    return values
