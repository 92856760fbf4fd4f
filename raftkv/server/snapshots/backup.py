"""The server side of backups: streams the state machine as a snapshot file, and serves log excerpts.

An *excerpt* is a range of applied log entries, which a continuous backup fetches to extend its snapshot.
"""

from collections.abc import Generator, Iterator

from raftkv.consensus.membership import encode_membership
from raftkv.consensus.types import Index, SnapshotMeta
from raftkv.errors import BadRequest, NoQuorum, RevisionCompacted, SnapshotFailed, TooManyRequests
from raftkv.replica.excerpt import CUSTOM_STATE_UNSUPPORTED, LogExcerpt, decode_entry_unix_time_ms
from raftkv.replica.replica import Replica
from raftkv.server.machine_errors import log_state_machine_error
from raftkv.server.snapshots.throttle import EventLoopThrottle
from raftkv.state_machine.engine.custom_machine import CompositeMachine, CustomMachineError
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.snapshot import StateExporter
from raftkv.storage.segment import OwningNode
from raftkv.storage.snapshot import SnapshotEncoder

# These limits keep an excerpt to a few milliseconds of work.
EXCERPT_BYTES = 4 << 20
EXCERPT_ENTRIES = 10_000

_RETRY_AFTER_MS = 1000
# An excerpt's ``until_ms`` if it isn't known to be complete up to any time.
_UNKNOWN_TIME_MS = 0

# Each backup may use this share of the event loop's time.
_LOOP_SHARE = 0.2


class BackupStream(Iterator[bytes]):
    """An iterator over the chunks of a snapshot file, which are encoded on demand.

    Implements ``database.node_interface.StreamingBackup``. ``owner`` identifies this node. ``meta`` is the
    last entry applied to the exported state, and ``encoded_membership`` must be the one in force at that
    entry. An empty chunk means that no data is ready yet.
    """

    def __init__(
        self, owner: OwningNode, meta: SnapshotMeta, exporter: StateExporter, encoded_membership: bytes = b""
    ) -> None:
        self.name = f"raftkv-{owner.cluster_id}-{exporter.revision}.snap"
        self.revision = exporter.revision
        self.keys = exporter.key_count
        self._exporter = exporter
        self._throttle = EventLoopThrottle(_LOOP_SHARE)
        self._chunks = _encode_snapshot(SnapshotEncoder(owner, meta), encoded_membership, exporter)

    @property
    def retained_bytes(self) -> int:
        """The size of the old values that are held for this backup, because their keys have since changed."""
        return self._exporter.retained_bytes

    def __next__(self) -> bytes:
        with self._throttle.measure_work():
            return next(self._chunks)

    async def throttle(self) -> None:
        await self._throttle.pause()

    def close(self) -> None:
        self._exporter.close()
        self._chunks.close()


def create_backup_stream(
    owner: OwningNode, replica: Replica, machine: KvMachine, *, with_history: bool = True
) -> BackupStream:
    """Start a backup of the current state of ``machine``, the state machine of ``replica``.

    Raises:
        NoQuorum: Nothing has been applied yet.
        SnapshotFailed: The custom state machine failed to export its state.
        TooManyRequests: Too many exports are open.
    """
    applied_index = replica.last_applied
    if not applied_index:
        raise NoQuorum(
            "this node has no data yet: it has not heard from a leader", retry_after_ms=_RETRY_AFTER_MS
        )
    meta = replica.node.log.snapshot_meta_at(applied_index)
    try:
        exporter = machine.export(with_history=with_history)
    except CustomMachineError as error:
        message = f"no backup was made: {error}"
        log_state_machine_error(message, error)
        raise SnapshotFailed(message) from error
    except RuntimeError as error:
        raise TooManyRequests(str(error), retry_after_ms=_RETRY_AFTER_MS) from None
    return BackupStream(owner, meta, exporter, encode_membership(replica.node.membership_at(applied_index)))


def read_log_excerpt(
    replica: Replica,
    machine: KvMachine,
    after_index: Index,
    confirmed_at_ms: int,
    hidden_through_index: int = 0,
) -> LogExcerpt:
    """Return a bounded range of the applied entries that follow ``after_index``.

    The caller must ensure that every write acknowledged before the Unix time ``confirmed_at_ms`` is applied
    locally. The entries up to ``hidden_through_index`` count as compacted. Raises the same errors as
    ``NodeInterface.read_log``.
    """
    if isinstance(machine, CompositeMachine):
        raise BadRequest(CUSTOM_STATE_UNSUPPORTED)
    log = replica.node.log
    applied_index = replica.last_applied
    if after_index > applied_index:
        raise BadRequest(
            f"entry {after_index} doesn't exist: the log of this cluster ends at {applied_index}"
        )
    oldest_index = max(log.boundary.index, hidden_through_index)
    if after_index < oldest_index:
        raise RevisionCompacted(
            f"the entries after {after_index} are compacted: this node's log begins after "
            f"{oldest_index}. Download a snapshot, and continue from there",
            extra={"oldest": oldest_index},
        )
    stop_index = Index(min(applied_index, after_index + EXCERPT_ENTRIES))
    entries = log.slice(Index(after_index + 1), EXCERPT_BYTES, stop_index)
    has_more = after_index + len(entries) < applied_index

    # The excerpt guarantees that no write acknowledged before ``until_ms`` is missing.
    until_ms = confirmed_at_ms
    if has_more:
        # The first omitted entry may share the last timestamp, so the guarantee ends 1 ms before that.
        wall_times_newest_first = map(decode_entry_unix_time_ms, reversed(entries))
        last_wall_ms = next((wall_ms for wall_ms in wall_times_newest_first if wall_ms), None)
        until_ms = _UNKNOWN_TIME_MS if last_wall_ms is None else last_wall_ms - 1
    return LogExcerpt(log.snapshot_meta_at(after_index), entries, machine.feature_level, until_ms, has_more)


def _encode_snapshot(
    encoder: SnapshotEncoder, encoded_membership: bytes, exporter: StateExporter
) -> Generator[bytes]:
    yield encoder.encode_header(encoded_membership)
    for chunk in exporter:
        yield encoder.encode_chunk(chunk) if chunk else b""
    yield encoder.encode_trailer()
