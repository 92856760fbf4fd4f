"""Write-ahead log (WAL) repair: replacing a corrupt log with an intact, possibly shorter log.

A repair draws on the log's *fragments*, which are the runs of intact records between the corruptions
(``salvage.py``), and on the *manifest*, a separate file with bounds on the log's term and end.

The new log records where the old log ended. The leader then sends the missing entries, as it would to any
lagging follower. Until the node has caught up, it votes as if it still had those entries
(``consensus/election.py``). See ``docs/internals/formats.md`` for the safety argument. The new log contains:

- **A higher term**, with no vote, so that the node never votes twice in a term and no leader keeps relying on
  its earlier acknowledgements. This requires knowing the node's last term, either from an intact record after
  all the corruption or from the manifest's upper bound. Without either, the log can't be repaired.
- **The newest intact snapshot**, and the most up-to-date entries that are known to continue it.
- **The old log's end**: the term and index of its last entry. If no record after the corruption identifies
  that entry, the highest possible index in the last term is used. If the log was truncated, the manifest's
  upper bound is used.

For example, a node in term 7 has a snapshot through entry 100, and entries 101-200 of that term. The batch
with entries 150-155 is corrupt. The new log has term 8 and entries 101-149, and records the old end (7, 200).

The repair is crash-safe, because the new log skips a segment number and the old segments are renamed last.
After a crash at any step, startup finds either the new log, or corruption that it repairs in the same way.

The rest of the system stays safe too:

- A leader remembers what each follower has acknowledged, but only within its term. The higher term makes it
  step down. An acknowledgement that is still in flight is covered by the old log's end.
- In a Paxos election, a voter usually sends the entries that the candidate lacks. A repairing voter can't, so
  it rejects such candidates, as in Raft.
- The node may return to an older membership. But only the candidate's membership defines the quorum, and the
  node campaigns only with a log as up to date as before. Meanwhile it admits no bootstrap member named in
  ``--cluster``, and doesn't exit on replaying its own earlier removal.
- Peers reject a node whose log ends before what it has acknowledged. A repairing node reports the old log's
  end instead, which its votes still honor. It continues its incarnation number from ``IDENTITY``.
- The old log's end is written with every copy of the term until the log reaches it, so it survives a restart
  or more corruption.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from raftkv.base.exit_codes import EXIT_UNUSABLE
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
from raftkv.storage.manifest import TruncatedLogError, WalManifest, check_log_not_truncated, try_read_manifest
from raftkv.storage.recovery import WalRecoveryState
from raftkv.storage.salvage import LogFragment, UnrepairableLogError, read_log_fragments
from raftkv.storage.segment import NO_SPACE_ADVICE, OwningNode, parse_segment_names, translate_disk_errors
from raftkv.storage.snapshot import CorruptSnapshotError
from raftkv.storage.snapshot_files import QUARANTINE_SUFFIX, SnapshotStore
from raftkv.storage.wal import SEGMENT_BYTES, Wal, batch_size_upper_bound

# The new log is written in batches of about this much entry data.
_BATCH_BYTES = 1 << 20

# Space that a repair needs in addition to the entries: for each segment's header and first batch, and for the
# following startup.
_SPARE_BYTES = 64 << 10


@dataclass(frozen=True, slots=True)
class RepairPlan:
    """The contents of the log that will replace a corrupt log."""

    # The node's most recent incarnation number, which counts its starts.
    incarnation: int
    # The new log's term, which is higher than any term in which the node may have voted.
    term: Term
    # The newest intact snapshot, or ``NO_SNAPSHOT``.
    snapshot: SnapshotMeta
    # The entries after the snapshot.
    entries: Sequence[Entry]
    # The position of the old log's last entry, or an upper bound on it.
    log_end_before_repair: LogEnd

    @property
    def retained_log_end(self) -> LogEnd:
        return LogEnd.from_entry(self.entries[-1] if self.entries else self.snapshot)

    @property
    def needs_entries_from_peers(self) -> bool:
        """Whether entries must be fetched from other nodes. If not, the corruption was harmless."""
        return self.retained_log_end < self.log_end_before_repair


class _OldLogUpperBounds(NamedTuple):
    # The latest term in which the node may have voted.
    max_term: Term
    # The last entry that the node may have acknowledged.
    max_log_end: LogEnd


def plan_repair(files: FileSystem, directory: Path, identity: NodeIdentity) -> RepairPlan:
    """Decide what the new log will contain, without modifying any files.

    Raises ``UnrepairableLogError``, or ``FatalNodeError`` with exit code 73 or 74 if the disk fails or 78 for
    another node's files.
    """
    with translate_disk_errors(directory, "reading the log"):
        fragments = read_log_fragments(files, directory, identity.file_header_ids)
    manifest, _ = try_read_manifest(files, directory, identity.file_header_ids)
    bounds = _find_old_log_upper_bounds(directory, identity, manifest, fragments[-1])
    snapshots = SnapshotStore(files, directory, identity.file_header_ids)
    snapshot, encoded_membership = _find_newest_intact_snapshot(snapshots)
    incarnations = [manifest.incarnation if manifest else 0]
    incarnations += [fragment.incarnation or 0 for fragment in fragments]
    continuations = [
        entries for fragment in fragments if (entries := fragment.entries_after_snapshot(snapshot))
    ]
    # ``LogEnd`` compares by term and then by index, so the maximum is the most up-to-date continuation.
    newest_entries = max(continuations, key=lambda entries: LogEnd.from_entry(entries[-1]), default=())
    plan = RepairPlan(
        incarnation=max(identity.incarnation.number, *incarnations),
        term=Term(max(bounds.max_term, snapshot.term) + 1),
        snapshot=snapshot,
        entries=newest_entries,
        log_end_before_repair=bounds.max_log_end,
    )
    if plan.needs_entries_from_peers and not _has_other_voters(
        identity, fragments, snapshot, encoded_membership
    ):
        raise UnrepairableLogError("there is no other voter from which this node could get the lost entries")
    return plan


def _find_old_log_upper_bounds(
    directory: Path, identity: NodeIdentity, manifest: WalManifest | None, last_fragment: LogFragment
) -> _OldLogUpperBounds:
    """Return upper bounds on the node's votes and acknowledgements, or raise ``UnrepairableLogError``.

    A log or manifest with a lower incarnation number than ``identity`` is an outdated copy, so its bounds
    aren't safe.
    """
    hard_state = last_fragment.hard_state
    term = Term(0) if hard_state is None else hard_state.current_term
    fragment_end = LogEnd.from_entry(last_fragment.last_position or NO_SNAPSHOT)
    # An earlier repair may still be unfinished.
    log_end = max(fragment_end, last_fragment.log_end_before_repair)
    if hard_state is not None and not _is_log_truncated(directory, manifest, last_fragment):
        # The end of the log survived, and includes the term and vote (the hard state).
        if last_fragment.incarnation is not None and last_fragment.incarnation < identity.incarnation.number:
            raise UnrepairableLogError("the log is an older copy")
        if last_fragment.last_position is None:
            # The last entry is unknown, so assume the highest possible index in this term.
            log_end = max(log_end, LogEnd(term, Index(MAX_NUMBER)))
        return _OldLogUpperBounds(term, log_end)
    # The node's last term is unknown, so fall back on the manifest's upper bounds.
    if manifest is None:
        raise UnrepairableLogError(
            "no intact record after the corruption shows in which terms this node has voted"
        )
    if manifest.incarnation < identity.incarnation.number:
        raise UnrepairableLogError("the manifest is an older copy")
    return _OldLogUpperBounds(max(term, manifest.max_term), max(log_end, manifest.max_log_end))


def _is_log_truncated(directory: Path, manifest: WalManifest | None, last_fragment: LogFragment) -> bool:
    try:
        check_log_not_truncated(directory, manifest, last_fragment.last_scan, last_fragment.incarnation or 0)
    except TruncatedLogError:
        return True
    return False


def _find_newest_intact_snapshot(snapshots: SnapshotStore) -> tuple[SnapshotMeta, bytes | None]:
    """Return the newest intact snapshot's position and encoded membership, or ``(NO_SNAPSHOT, None)``."""
    for path in snapshots.list_paths():
        try:
            meta = snapshots.verify_path(path)
            with snapshots.open_path(path) as reader:
                return meta, reader.extra
        except CorruptSnapshotError:
            continue
    return NO_SNAPSHOT, None


def _has_other_voters(
    identity: NodeIdentity,
    fragments: Sequence[LogFragment],
    snapshot: SnapshotMeta,
    encoded_membership: bytes | None,
) -> bool:
    """Return whether the latest surviving membership has a voter other than this node.

    ``encoded_membership`` is the membership in ``snapshot``, which later log entries override. Safety doesn't
    depend on this check: it only avoids a repair that could never finish.
    """
    for fragment in fragments:
        for entry in fragment.entries:
            if entry.kind is EntryKind.CONFIG and entry.index > snapshot.index:
                encoded_membership = entry.data
    try:
        membership = NO_MEMBERS if encoded_membership is None else decode_membership(encoded_membership)
    except ValueError as error:
        raise UnrepairableLogError(f"a membership can't be read: {error}") from None
    # If no membership survived, use the members that the node's identity file lists.
    return any(node != identity.node_id for node in membership.all_voters or identity.contacts)


def execute_repair(
    files: FileSystem,
    directory: Path,
    owner: OwningNode,
    plan: RepairPlan,
    segment_bytes: int = SEGMENT_BYTES,
) -> None:
    """Write the new log, and *quarantine* the old segments: rename them so that startup ignores them.

    Raises ``FatalNodeError`` (exit code 73 or 74) if the disk is full or fails.
    """
    writes = [StorageWrite(hard_state=None, entries=entries) for entries in _split_into_batches(plan.entries)]
    # A partial snapshot left by a crash may have filled the disk.
    SnapshotStore(files, directory, owner).remove_temporary_files()
    with translate_disk_errors(directory, "repairing the log"):
        _check_new_log_fits(files, directory, batch_size_upper_bound(writes) + _SPARE_BYTES)
        old_segments = parse_segment_names(files.list_directory(directory))
        recovery = _build_empty_log_state(plan)
        manifest, _ = try_read_manifest(files, directory, owner)
        old_numbers = [number for number, _ in old_segments]
        if manifest is not None:
            old_numbers.append(manifest.segment_number)
        last_old_number = max(old_numbers, default=0)
        # Skip one segment number, so that the log counts as corrupt for as long as an old segment remains.
        skipped_number = last_old_number + 1
        first_new_number = skipped_number + 1
        wal = Wal.open_for_append(
            files,
            directory,
            owner,
            recovery,
            segment_bytes,
            repeats_hard_state=True,
            first_segment_number=first_new_number,
        )
        # If the disk fills up, don't wait: delete one of the placeholder files that reserve space, and retry.
        wal.wait_for_space = DiskSpaceReserve(files, directory).release_one_file
        try:
            for write in writes:
                wal.append_and_sync([write])
        finally:
            wal.close()
        # If a crash undoes any of these renames, the next startup detects the gap in the segment numbers and
        # repairs the log again.
        for _, name in old_segments:
            files.rename(directory / name, directory / (name + QUARANTINE_SUFFIX))
        files.sync_directory(directory)


def _build_empty_log_state(plan: RepairPlan) -> WalRecoveryState:
    """Return the state from which ``Wal.open_for_append`` creates an empty log after the plan's snapshot."""
    # ``Wal.open_for_append`` adds 1 to the incarnation, but a repair doesn't count as a node start.
    recovery = WalRecoveryState(incarnation=plan.incarnation - 1)
    log = recovery.log
    log.hard_state = HardState(plan.term, voted_for=None)
    log.log_end_before_repair = plan.log_end_before_repair
    log.set_start_position(plan.snapshot)
    return recovery


def _check_new_log_fits(files: FileSystem, directory: Path, needed_bytes: int) -> None:
    """Raise ``FatalNodeError`` (exit code 73) unless the whole new log fits on the disk.

    A partial log would only use up the remaining space, and every retry would add another partial log.
    """
    free_bytes = files.disk_usage(directory).free_bytes
    reserved_bytes = sum(DiskSpaceReserve(files, directory).file_sizes())
    available_bytes = free_bytes + reserved_bytes
    if available_bytes < needed_bytes:
        raise FatalNodeError(
            f"{directory}: repairing the log needs {format_size(needed_bytes - available_bytes)} more disk "
            f"space. Nothing was changed. {NO_SPACE_ADVICE}",
            EXIT_UNUSABLE,
        )


def finish_discarding_log_and_snapshots(files: FileSystem, directory: Path, owner: OwningNode) -> None:
    """Finish deleting the snapshots and segments that the node began to discard because its disk was full.

    Call this after a ``DiscardedLogError``, to free space for the repair.

    Raises ``FatalNodeError`` (exit code 73 or 74) if the disk fails.
    """
    snapshots = SnapshotStore(files, directory, owner)
    snapshots.remove_all()
    snapshots.log_discard_marker.remove_all_but_last_segment()


def _split_into_batches(entries: Sequence[Entry]) -> list[tuple[Entry, ...]]:
    batches: list[tuple[Entry, ...]] = []
    start = size_bytes = 0
    for end, entry in enumerate(entries, start=1):
        size_bytes += len(entry.data)
        if size_bytes >= _BATCH_BYTES or end == len(entries):
            batches.append(tuple(entries[start:end]))
            start = end
            size_bytes = 0
    return batches


def remove_quarantined_segments(files: FileSystem, directory: Path) -> None:
    """Delete the quarantined segments after a completed repair.

    Raises ``FatalNodeError`` (exit code 73 or 74) if the disk fails.
    """
    with translate_disk_errors(directory, "removing corrupt segments"):
        quarantined = [name for name in files.list_directory(directory) if name.endswith(QUARANTINE_SUFFIX)]
        original_names = [name.removesuffix(QUARANTINE_SUFFIX) for name in quarantined]
        for _, name in parse_segment_names(original_names):
            files.unlink(directory / (name + QUARANTINE_SUFFIX))
