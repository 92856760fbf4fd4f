"""Turns a continuous backup into an ordinary backup of a chosen moment, by applying each log to a snapshot.

- A moment ends before the first batch with a later timestamp. The result doesn't depend on what is added to
  the backup afterwards, so all members of a new cluster start with the same data.
- The home cluster's table at that moment says which groups there are.
- Clocks differ, and so do the ends of the groups' logs. If a group has given away a shard that the receiving
  group doesn't have yet, its replay stops before that entry. So each shard is in some part.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import IO

from raftkv.backup.continuous.bucket import BackupBucket, UnreadableObjectError
from raftkv.backup.continuous.catalog import (
    BackupChain,
    BackupSnapshot,
    LogSegment,
    RestoreWindow,
    group_into_chains,
)
from raftkv.backup.continuous.objects import read_segments, read_snapshot
from raftkv.backup.errors import BackupError, translate_os_errors
from raftkv.backup.parts import BackupPart, find_part_for_shard, write_tar
from raftkv.backup.progress import CHUNKS_UNIT, Progress, track_progress
from raftkv.consensus.types import Entry, EntryKind
from raftkv.replica.excerpt import entry_meta, entry_wall_ms
from raftkv.state_machine.commands.features import FEATURE_LEVEL
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.sharding.owners import TABLE_KEY, ShardOwnerTable
from raftkv.state_machine.engine.shards import STATE_KEY, LocalShard, ShardStage
from raftkv.state_machine.store.ring import SHARDS
from raftkv.storage.snapshot import SnapshotEncoder, SnapshotReader

# At most this many attempts are made to find a moment that can be restored, or parts that have all shards.
_MAX_ATTEMPTS = 50

_NO_EARLIER_MESSAGE = "No earlier moment can be restored"
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def format_timestamp(moment_ms: int) -> str:
    """Format a moment in the way that ``--to`` accepts."""
    moment = _EPOCH + timedelta(milliseconds=moment_ms)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


class _NotRestorableError(Exception):
    """A moment can't be restored, and the message says why.

    ``earlier_ms`` is the last earlier moment that may be restorable, or None.
    """

    def __init__(self, why: str, earlier_ms: int | None) -> None:
        super().__init__(why)
        self.earlier_ms = earlier_ms


@dataclass
class _ReplayedCluster:
    """A cluster's state, as a snapshot in ``file``."""

    chain: BackupChain
    file: IO[bytes]

    # The group's name, or "" if the store isn't sharded.
    group: str

    local_shards: Sequence[LocalShard]
    table: ShardOwnerTable | None

    # For each shard, the index of the entry that last changed ``local_shards``, or of a later entry.
    changed_at: list[int]

    # For each cluster id, the index of the entry that added the cluster to ``table``, or of a later entry.
    listed_at: dict[str, int]


@contextmanager
def open_backup_at(
    bucket: BackupBucket, moment: datetime | None, progress: Progress | None
) -> Iterator[tuple[IO[bytes], str]]:
    """Yield a temporary backup file for ``moment``, and that moment as text.

    If ``moment`` is None, each group is restored as far as the backup has it. Raises ``BackupError`` and
    ``FatalNodeError``.
    """
    moment_ms = None if moment is None else (moment - _EPOCH) // timedelta(milliseconds=1)
    with ExitStack() as files:
        with translate_os_errors("the backup can't be written to TMPDIR"):
            parts = _BackupReplayer(bucket, files, progress).replay_to_time(moment_ms)
            file = parts[0].file
            if parts[0].table is not None:
                file = files.enter_context(tempfile.TemporaryFile())
                write_tar([BackupPart(Path(), p.group, p.file, 0, p.file.tell()) for p in parts], file)
            file.flush()
        if moment_ms is None:
            moment_ms = min(part.chain.newest_segment.until_ms for part in parts if part.chain.newest_segment)
        yield file, format_timestamp(moment_ms)


def list_restore_windows(bucket: BackupBucket, progress: Progress | None) -> list[RestoreWindow]:
    """Return the periods for which all objects are listed, oldest first.

    Raises the same errors as ``open_backup_at``.
    """
    with ExitStack() as files, translate_os_errors("the backup can't be written to TMPDIR"):
        return _BackupReplayer(bucket, files, progress).list_restore_windows()


class _BackupReplayer:
    """Rebuilds the state of a store's clusters from the objects in a bucket."""

    def __init__(self, bucket: BackupBucket, files: ExitStack, progress: Progress | None) -> None:
        """Temporary files are added to ``files``, which closes them."""
        self._bucket = bucket
        self._files = files
        self._progress = progress
        self._unreadable_objects: dict[str, UnreadableObjectError] = {}
        self._refresh_listing()

    def _refresh_listing(self) -> None:
        sizes = self._bucket.list_object_sizes()
        self._chains = group_into_chains(
            {name: size for name, size in sizes.items() if name not in self._unreadable_objects}
        )
        for chain in self._chains.values():
            chain.snapshots = [
                each
                for each in chain.snapshots
                if self._unreadable_objects.keys().isdisjoint(chain.chunk_names(each))
            ]
        homes = sorted({chain.home_id for chain in group_into_chains(sizes).values()})
        url = self._bucket.url
        if len(homes) > 1:
            raise BackupError(f"{url} has backups of several stores: {', '.join(homes)}")
        if not homes and (singles := [name for name in sizes if name.endswith(".snap")]):
            example = f"{url.rstrip('/')}/{max(singles)}"
            raise BackupError(
                f"{url} has only single backups, such as {example}. To restore or verify one, give its full "
                "name. For a continuous backup, give the path that raftkv backup --follow writes to"
            )
        if not homes:
            raise BackupError(f"{url} has no backup. Check the path")
        self._home_id = homes[0]

    def _get_chain(self, cluster_id: str) -> BackupChain:
        return self._chains.get(cluster_id, BackupChain(self._home_id, cluster_id))

    def list_restore_windows(self) -> list[RestoreWindow]:
        """Return the home cluster's periods, without the times that another group of the store lacks."""
        found = self._get_chain(self._home_id).list_restore_windows()
        if not found or len(self._chains) == 1:
            return found
        # Only the home cluster's table tells whether a group was added or removed, or its backup is short.
        begin_ms = found[0].first_ms
        end_ms = found[-1].last_ms
        at_begin = self._find_cluster_ids(begin_ms)
        at_end = self._find_cluster_ids(None)
        for cluster_id in self._chains.keys() | at_begin | at_end:
            chain = self._get_chain(cluster_id)
            own = chain.list_restore_windows()
            if cluster_id not in at_begin:
                added_ms = min((each.since_ms or each.until_ms for each in chain.segments), default=begin_ms)
                own.insert(0, RestoreWindow(begin_ms, added_ms - 1))
            if cluster_id not in at_end and chain.newest_segment is not None:
                own.append(RestoreWindow(chain.newest_segment.until_ms + 1, end_ms))
            found = _intersect_windows(found, own)
        return found

    def _find_cluster_ids(self, moment_ms: int | None) -> set[str]:
        """Return the ids of the store's clusters at the moment, or all known ids if it can't be restored."""
        try:
            table = self._replay_cluster(self._home_id, "the cluster", moment_ms, {}).table
        except _NotRestorableError:
            return set(self._chains)
        finally:
            self._files.close()
        return {self._home_id} | {group.cluster_id for group in (table.groups.values() if table else ())}

    def replay_to_time(self, moment_ms: int | None) -> list[_ReplayedCluster]:
        """Return the parts for a moment, with the home cluster's part first.

        Raises ``BackupError``, whose message suggests a moment that can be restored.
        """
        try:
            return self._replay_all_clusters(moment_ms)
        except _NotRestorableError as error:
            wanted = "the end of the backup" if moment_ms is None else format_timestamp(moment_ms)
            why = "; ".join(map(str, [error, *self._unreadable_objects.values()]))
            problem = f"{self._bucket.url}: {wanted} can't be restored: {why}"
            earlier_ms = error.earlier_ms
        advice = _NO_EARLIER_MESSAGE
        for _ in range(_MAX_ATTEMPTS):
            if earlier_ms is None:
                break
            self._files.close()
            try:
                self._replay_all_clusters(earlier_ms)
            except _NotRestorableError as error:
                earlier_ms = error.earlier_ms
            else:
                advice = f"The last moment before it that can be restored is {format_timestamp(earlier_ms)}"
                break
        else:
            advice = "Try an earlier moment"
        if moment_ms is not None and (later_ms := self._find_next_restore_point(moment_ms)) is not None:
            if advice == _NO_EARLIER_MESSAGE:
                advice = f"The backup begins at {format_timestamp(later_ms)}"
            else:
                advice += f". The backup continues at {format_timestamp(later_ms)}"
        raise BackupError(f"{problem}. {advice}")

    def _find_next_restore_point(self, moment_ms: int) -> int | None:
        """Return the next moment at which all groups that have a gap at ``moment_ms`` can be restored.

        Groups without any later moment are ignored. Returns None if there is no such moment.
        """
        following = [
            next(
                (each.first_ms for each in chain.list_restore_windows() if each.last_ms >= moment_ms),
                moment_ms,
            )
            for chain in self._chains.values()
            if chain.cluster_id == self._home_id or chain.find_segment_before(moment_ms)
        ]
        return max((each for each in following if each > moment_ms), default=None)

    def _replay_all_clusters(self, moment_ms: int | None) -> list[_ReplayedCluster]:
        """Return parts that have all shards, with the home cluster's first. Raises ``_NotRestorableError``."""
        # For each cluster that must stop early, the index of the last entry to apply.
        limits: dict[str, int] = {}
        parts: dict[str, _ReplayedCluster] = {}
        for _ in range(_MAX_ATTEMPTS):
            if self._home_id not in parts:
                parts[self._home_id] = self._replay_cluster(self._home_id, "the cluster", moment_ms, limits)
            home = parts[self._home_id]
            if home.table is None:
                return [home]
            names = {group.cluster_id: name for name, group in home.table.groups.items()}
            for cluster_id in [each for each in names if each not in parts]:
                try:
                    parts[cluster_id] = self._replay_cluster(
                        cluster_id, f"group {names[cluster_id]}", moment_ms, limits
                    )
                except _NotRestorableError as error:
                    # The group may have been added later than the store began, so suggest a time before that.
                    if error.earlier_ms is None:
                        error.earlier_ms = _find_last_restore_point(
                            home.chain, moment_ms, home.listed_at[cluster_id]
                        )
                    raise
            found = [home, *(parts[each] for each in names if each != self._home_id)]
            if not (ahead := _find_replay_cutoffs(found)):
                return found
            for cluster_id, index in ahead.items():
                limits[cluster_id] = index - 1
                parts.pop(cluster_id).file.close()
        raise _NotRestorableError(
            "no group has some of the shards", _find_last_restore_point(home.chain, moment_ms)
        )

    def _replay_cluster(
        self, cluster_id: str, name: str, moment_ms: int | None, limits: dict[str, int]
    ) -> _ReplayedCluster:
        """Rebuild one cluster at a moment, or up to its index in ``limits``. Raises ``_NotRestorableError``."""
        while True:
            chain = self._get_chain(cluster_id)
            try:
                index = (
                    limits[cluster_id] if cluster_id in limits else self._find_last_index(chain, moment_ms)
                )
                if index is not None and (route := chain.plan_restore(index)) is not None:
                    return self._apply_entries(chain, *route, index)
            except UnreadableObjectError as error:
                # Other objects may replace this one: an older snapshot, or a merged segment.
                self._unreadable_objects[error.name] = error

                self._refresh_listing()
                continue
            earlier_ms = _find_last_restore_point(chain, moment_ms, limits.get(cluster_id))
            if (
                moment_ms is not None
                and chain.newest_segment is not None
                and moment_ms > chain.newest_segment.until_ms
            ):
                raise _NotRestorableError(f"the backup of {name} ends before it", earlier_ms)
            if moment_ms is not None and chain.segments and chain.find_segment_before(moment_ms) is None:
                raise _NotRestorableError(f"the backup of {name} has nothing that old", earlier_ms)
            raise _NotRestorableError(f"a snapshot or log entries of {name} are missing", earlier_ms)

    def _find_last_index(self, chain: BackupChain, moment_ms: int | None) -> int | None:
        """Return the index of the moment's last entry, or None if it is unknown. Raises ``UnreadableObjectError``."""
        # Damaged segments count here, so that a damaged end of the backup doesn't go unnoticed.
        if moment_ms is None:
            damaged = group_into_chains(dict.fromkeys(self._unreadable_objects, 0)).get(chain.cluster_id)
            return max(
                (each.last_index for each in chain.segments + (damaged or chain).segments), default=None
            )
        if (bounds := chain.find_index_bounds(moment_ms)) is None or (
            segments := chain.find_covering_segments(*bounds)
        ) is None:
            return None
        entries = self._read_entries(chain, segments, *bounds)
        return next((entry.index - 1 for entry in entries if entry_wall_ms(entry) > moment_ms), bounds[1])

    def _read_entries(
        self, chain: BackupChain, segments: Sequence[LogSegment], after: int, last: int
    ) -> Iterator[Entry]:
        for excerpt in read_segments(self._bucket, chain, segments):
            if excerpt.level > FEATURE_LEVEL:
                raise BackupError(f"{self._bucket.url} is from a later release of raftkv. Use that release")
            for entry in excerpt.entries:
                if after < entry.index <= last:
                    after = entry.index
                    yield entry

    def _apply_entries(
        self, chain: BackupChain, snapshot: BackupSnapshot, segments: Sequence[LogSegment], last: int
    ) -> _ReplayedCluster:
        """Apply the entries up to ``last`` to ``snapshot``, and save the result. Raises ``UnreadableObjectError``."""
        machine, source = self._load_snapshot(chain, snapshot)
        meta = source.meta
        revisions = (-1, -1)
        file = self._files.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        part = _ReplayedCluster(chain, file, "", [LocalShard()] * SHARDS, None, [meta.index] * SHARDS, {})

        def note_changes() -> None:
            nonlocal revisions
            now = machine.store.mod_revision(STATE_KEY), machine.store.mod_revision(TABLE_KEY)
            if now != revisions:
                revisions = now
                _record_shard_state(part, machine, meta.index)

        note_changes()
        with track_progress(self._progress, "log entries applied", last - meta.index) as advance:
            for entry in self._read_entries(chain, segments, meta.index, last):
                if entry.kind is EntryKind.BATCH:
                    machine.apply(entry.time_ms, entry.data)
                meta = entry_meta(entry)
                note_changes()
                advance(1)
        encoder = SnapshotEncoder(source.owner, meta)
        file.write(encoder.encode_header(source.extra))
        file.writelines(map(encoder.encode_chunk, filter(None, machine.export())))
        file.write(encoder.encode_trailer())
        return part

    def _load_snapshot(
        self, chain: BackupChain, snapshot: BackupSnapshot
    ) -> tuple[KvMachine, SnapshotReader]:
        """Return a snapshot's state, and a reader with its header. Raises ``UnreadableObjectError`` and ``FatalNodeError``."""
        with tempfile.TemporaryFile() as file:
            with track_progress(self._progress, CHUNKS_UNIT, snapshot.chunk_count) as advance:
                for piece in read_snapshot(self._bucket, chain, snapshot):
                    file.write(piece)
                    advance(1)
            size_bytes = file.tell()
            restore = KvMachine().create_restorer()
            file.seek(0)
            reader = SnapshotReader(file, Path(chain.chunk_names(snapshot)[-1]))
            with track_progress(self._progress, "bytes loaded", size_bytes) as advance:
                try:
                    for chunk in reader:
                        restore.feed(chunk)
                        advance(len(chunk))
                    return restore.finish(), reader
                except ValueError as error:
                    # The checksums are right, so the snapshot isn't damaged: this release can't read it.
                    raise BackupError(
                        f"{reader.path}: {error}. Use the release that has written it"
                    ) from error


def _intersect_windows(some: Sequence[RestoreWindow], others: Sequence[RestoreWindow]) -> list[RestoreWindow]:
    """Return the periods that are in both lists. Periods that touch are joined."""
    found: list[RestoreWindow] = []
    for first_ms, last_ms in sorted((max(a[0], b[0]), min(a[1], b[1])) for a in some for b in others):
        if first_ms > last_ms:
            continue
        if found and first_ms <= found[-1].last_ms + 1:
            found[-1] = RestoreWindow(found[-1].first_ms, max(last_ms, found[-1].last_ms))
        else:
            found.append(RestoreWindow(first_ms, last_ms))
    return found


def _record_shard_state(part: _ReplayedCluster, machine: KvMachine, index: int) -> None:
    if machine.shards is not None:
        for shard, (old, new) in enumerate(zip(part.local_shards, machine.shards.local_shards, strict=True)):
            if (old.stage, old.epoch) != (new.stage, new.epoch):
                part.changed_at[shard] = index
        part.group, part.local_shards = machine.shards.group, list(machine.shards.local_shards)
    if (item := machine.store.get(TABLE_KEY)) is not None:
        part.table = ShardOwnerTable.decode(item.value)
        for group in part.table.groups.values():
            part.listed_at.setdefault(group.cluster_id, index)


def _find_replay_cutoffs(parts: Sequence[_ReplayedCluster]) -> dict[str, int]:
    """Find the clusters that are so far ahead in a move that no part has the shard.

    Returns, by cluster id, the index of the entry before which the replay must stop.
    """
    found: dict[str, int] = {}
    for shard in range(SHARDS):
        held = [part.local_shards[shard] for part in parts]
        if find_part_for_shard(held, 0) is None:
            part = parts[
                max(range(len(parts)), key=lambda at: (held[at].epoch, held[at].stage is ShardStage.NONE))
            ]
            index = part.changed_at[shard]
            found[part.chain.cluster_id] = min(index, found.get(part.chain.cluster_id, index))
    return found


def _find_last_restore_point(
    chain: BackupChain, before_ms: int | None, before_index: int | None = None
) -> int | None:
    """Return the last moment for which ``chain`` lists all objects, or None.

    The moment is before ``before_ms`` and before the entry ``before_index``. None means no limit.
    """
    periods = chain.list_restore_windows()
    ends = [
        each.until_ms if before_index is None or each.last_index < before_index else each.since_ms - 1
        for each in chain.segments
        if before_index is None or each.after_index < before_index
    ]
    usable = (
        end
        for end in sorted(ends, reverse=True)
        if (before_ms is None or end < before_ms) and any(first <= end <= last for first, last in periods)
    )
    return next(usable, None)
