"""Replaces a damaged log by an intact one that may be shorter, and that records where the old one ended.

The leader then sends the rest, as to any follower that is behind. Meanwhile the node votes as if it still had
the lost entries (``consensus/election.py``). ``docs/internals/wal.md`` has the argument. The new log has:

- **A later term**, without a vote. So the node never votes twice in a term, and no leader continues to rely
  on what it acknowledged. For that, its last term must be known: an intact record of it must follow all
  damage, or the manifest must limit it. Otherwise there is no repair.
- **The newest intact snapshot**, and the most up-to-date entries that are known to continue it.
- **The lost end**: the last entry of the old log. If no record after the damage tells it, the latest entry
  that is possible in the last term. If the end of the log is gone, the limit in the manifest.

The new log begins with a segment whose number leaves a gap, and the old segments are renamed last. So after a
crash at any step, the next start finds either the new log, or damage that it repairs in the same way.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from raftkv.base.text import format_size
from raftkv.consensus.membership import decode_membership
from raftkv.consensus.types import (
    MAX_NUMBER,
    NO_MEMBERS,
    NO_SNAPSHOT,
    Entry,
    EntryKind,
    HardState,
    Index,
    LogEnd,
    SnapshotMeta,
    StorageWrite,
    Term,
)
from raftkv.errors import FatalNodeError
from raftkv.storage.datadir import DiskSpaceReserve
from raftkv.storage.files import FileSystem
from raftkv.storage.identity import NodeIdentity
from raftkv.storage.manifest import Manifest, TruncatedLogError, check_log_not_truncated, try_read_manifest
from raftkv.storage.recovery import WalRecovery
from raftkv.storage.salvage import LogFragment, NotRepairable, read_log_fragments
from raftkv.storage.segment import (
    EXIT_UNUSABLE,
    NO_SPACE_ADVICE,
    FileOwner,
    parse_segment_names,
    translate_disk_errors,
)
from raftkv.storage.snapshot import CorruptSnapshotError
from raftkv.storage.snapshot_files import QUARANTINE_SUFFIX, SnapshotStore
from raftkv.storage.wal import SEGMENT_BYTES, Wal, max_batch_bytes

_BATCH_BYTES = 1 << 20

# Besides the entries, a repair needs space for the heads of its segments, and for the start after it.
_SPARE_BYTES = 64 << 10


@dataclass(frozen=True, slots=True)
class RepairPlan:
    """The content of the new log."""

    # The incarnation of the last start.
    incarnation: int
    term: Term
    # This is NO_SNAPSHOT if no snapshot is intact.
    snapshot: SnapshotMeta
    # The entries after the snapshot.
    entries: Sequence[Entry]
    lost_end: LogEnd

    @property
    def retained_log_end(self) -> LogEnd:
        return LogEnd.from_entry(self.entries[-1] if self.entries else self.snapshot)

    @property
    def needs_peers(self) -> bool:
        """Whether entries must come from other nodes. If not, the damage was harmless."""
        return self.retained_log_end < self.lost_end


def plan_repair(files: FileSystem, directory: Path, identity: NodeIdentity) -> RepairPlan:
    """Decides what the new log will contain, without changing anything.

    Raises ``NotRepairable``, and ``FatalNodeError``: 73, 74, or 78 for another node's files.
    """
    with translate_disk_errors(directory, "reading the log"):
        pieces = read_log_fragments(files, directory, identity.owner)
    manifest, _ = try_read_manifest(files, directory, identity.owner)
    term, end = _max_promised_term_and_entry(directory, identity, manifest, pieces[-1])
    snapshot, members = _find_newest_intact_snapshot(SnapshotStore(files, directory, identity.owner))
    starts = [manifest.incarnation if manifest else 0, *(piece.incarnation or 0 for piece in pieces)]
    continuations = [entries for piece in pieces if (entries := piece.entries_after(snapshot))]
    repair = RepairPlan(
        incarnation=max(identity.incarnation.number, *starts),
        term=Term(max(term, snapshot.term) + 1),
        snapshot=snapshot,
        entries=max(continuations, key=lambda entries: LogEnd.from_entry(entries[-1]), default=()),
        lost_end=end,
    )
    if repair.needs_peers and not _has_other_voters(identity, pieces, snapshot, members):
        raise NotRepairable("there is no other voter from which this node could get the lost entries")
    return repair


def _max_promised_term_and_entry(
    directory: Path, identity: NodeIdentity, manifest: Manifest | None, last: LogFragment
) -> tuple[Term, LogEnd]:
    """The latest term in which the node may have voted, and the latest entry that it may have acknowledged.
    ``last`` is the last piece of its log. Raises ``NotRepairable``.
    """
    term = Term(0) if last.hard_state is None else last.hard_state.current_term
    end = max(LogEnd.from_entry(last.tail or NO_SNAPSHOT), last.lost_end)
    if last.hard_state is not None and not _is_log_truncated(directory, manifest, last):
        if last.incarnation is not None and last.incarnation < identity.incarnation.number:
            raise NotRepairable("the log is an older copy")
        return term, max(end, LogEnd(term, Index(MAX_NUMBER))) if last.tail is None else end
    if manifest is None:
        raise NotRepairable("no intact record after the damage tells in which terms this node has voted")
    if manifest.incarnation < identity.incarnation.number:
        raise NotRepairable("the manifest is an older copy")
    return max(term, manifest.max_term), max(end, manifest.max_end)


def _is_log_truncated(directory: Path, manifest: Manifest | None, last: LogFragment) -> bool:
    try:
        check_log_not_truncated(directory, manifest, last.scan, last.incarnation or 0)
    except TruncatedLogError:
        return True
    return False


def _find_newest_intact_snapshot(snapshots: SnapshotStore) -> tuple[SnapshotMeta, bytes | None]:
    """Returns the position and the encoded membership of the newest intact snapshot."""
    for path in snapshots.list_paths():
        try:
            meta = snapshots.verify_path(path)
            with snapshots.open_path(path) as reader:
                return meta, reader.extra
        except CorruptSnapshotError:
            continue
    return NO_SNAPSHOT, None


def _has_other_voters(
    identity: NodeIdentity, pieces: Sequence[LogFragment], snapshot: SnapshotMeta, members: bytes | None
) -> bool:
    """Whether there is another voter, by the latest membership that is left.

    Safety doesn't depend on this.
    """
    for piece in pieces:
        for entry in piece.entries:
            if entry.kind is EntryKind.CONFIG and entry.index > snapshot.index:
                members = entry.data
    try:
        membership = NO_MEMBERS if members is None else decode_membership(members)
    except ValueError as error:
        raise NotRepairable(f"a membership can't be read: {error}") from None
    return any(node != identity.node_id for node in membership.all_voters or identity.contacts)


def execute_repair(
    files: FileSystem,
    directory: Path,
    owner: FileOwner,
    repair: RepairPlan,
    segment_bytes: int = SEGMENT_BYTES,
) -> None:
    """Write the new log, and rename the old segments. Raises ``FatalNodeError`` (73, 74)."""
    writes = [StorageWrite(None, entries) for entries in _split_into_batches(repair.entries)]
    # A snapshot that a crash has interrupted may have taken all space.
    SnapshotStore(files, directory, owner).remove_temporary()
    with translate_disk_errors(directory, "repairing the log"):
        _check_space(files, directory, max_batch_bytes(writes) + _SPARE_BYTES)
        old = parse_segment_names(files.list_directory(directory))
        # Resuming the log adds 1 to the incarnation, but a repair doesn't count as a start.
        recovery = WalRecovery(repair.incarnation - 1)
        log = recovery.log
        log.hard_state, log.lost_end = HardState(repair.term, None), repair.lost_end
        log.set_start_position(repair.snapshot)
        manifest, _ = try_read_manifest(files, directory, owner)
        first = max([manifest.segment if manifest else 0, *(number for number, _ in old)]) + 2
        wal = Wal.resume(
            files,
            directory,
            owner,
            recovery,
            segment_bytes,
            repeats_state=True,
            first_segment=first,
        )
        wal.wait_for_space = DiskSpaceReserve(files, directory).release
        try:
            for write in writes:
                wal.commit([write])
        finally:
            wal.close()
        # If a crash undoes any of these renames, a gap in the segment numbers follows, and is found as
        # damage.
        for _, name in old:
            files.rename(directory / name, directory / (name + QUARANTINE_SUFFIX))
        files.sync_directory(directory)


def _check_space(files: FileSystem, directory: Path, needed_bytes: int) -> None:
    """Raises ``FatalNodeError`` (73) unless the new log fits. A part of it would only take the remaining space,
    and each further attempt would add another part.
    """
    room_bytes = files.disk_usage(directory).free_bytes + sum(DiskSpaceReserve(files, directory).file_sizes())
    if room_bytes < needed_bytes:
        raise FatalNodeError(
            f"{directory}: repairing the log needs {format_size(needed_bytes - room_bytes)} more disk space. "
            f"Nothing was changed. {NO_SPACE_ADVICE}",
            EXIT_UNUSABLE,
        )


def remove_discarded_files(files: FileSystem, directory: Path, owner: FileOwner) -> None:
    """After a ``DiscardedLogError``, remove what is left of the discarded files, because the repair needs
    their space. Raises ``FatalNodeError`` (73, 74).
    """
    snapshots = SnapshotStore(files, directory, owner)
    snapshots.remove_all()
    snapshots.discard_marker.remove_segments()


def _split_into_batches(entries: Sequence[Entry]) -> list[tuple[Entry, ...]]:
    batches: list[tuple[Entry, ...]] = []
    begin = size_bytes = 0
    for end, entry in enumerate(entries, start=1):
        size_bytes += len(entry.data)
        if size_bytes >= _BATCH_BYTES or end == len(entries):
            batches.append(tuple(entries[begin:end]))
            begin = end
            size_bytes = 0
    return batches


def remove_replaced_segments(files: FileSystem, directory: Path) -> None:
    """Remove the old segments, once the repair is complete. Raises ``FatalNodeError`` (73, 74)."""
    with translate_disk_errors(directory, "removing damaged segments"):
        aside = [name for name in files.list_directory(directory) if name.endswith(QUARANTINE_SUFFIX)]
        for _, name in parse_segment_names([each.removesuffix(QUARANTINE_SUFFIX) for each in aside]):
            files.unlink(directory / (name + QUARANTINE_SUFFIX))
