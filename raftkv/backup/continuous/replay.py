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

from raftkv.backup.continuous.bucket import Bucket, Unusable
from raftkv.backup.continuous.catalog import Chain, Period, Segment, Snapshot, chains_of
from raftkv.backup.continuous.objects import read_segments, read_snapshot
from raftkv.backup.errors import BackupError, os_errors_translated
from raftkv.backup.parts import BackupPart, source_of, write_tar
from raftkv.backup.progress import PIECES, Progress, step
from raftkv.consensus.types import Entry, EntryKind
from raftkv.replica.excerpt import entry_meta, entry_wall_ms
from raftkv.state_machine.commands.features import FEATURE_LEVEL
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.sharding.owners import TABLE_KEY, ShardOwnerTable
from raftkv.state_machine.engine.shards import STATE_KEY, LocalShard, ShardStage
from raftkv.state_machine.store.ring import SHARDS
from raftkv.storage.snapshot import SnapshotEncoder, SnapshotReader

# At most this many attempts are made to find a moment that can be restored, or parts that have all shards.
_ATTEMPTS = 50

_NO_EARLIER = "No earlier moment can be restored"
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def moment_text(moment_ms: int) -> str:
    """Format a moment in the way that ``--to`` accepts."""
    moment = _EPOCH + timedelta(milliseconds=moment_ms)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


class _Unrestorable(Exception):
    """A moment can't be restored, and the message says why.

    ``earlier_ms`` is the last earlier moment that may be restorable, or None.
    """

    def __init__(self, why: str, earlier_ms: int | None) -> None:
        super().__init__(why)
        self.earlier_ms = earlier_ms


@dataclass
class _Part:
    """A cluster's state, as a snapshot in ``file``."""

    chain: Chain
    file: IO[bytes]

    # The group's name, or "" if the store isn't sharded.
    group: str

    held: Sequence[LocalShard]
    table: ShardOwnerTable | None

    # For each shard, the index of the entry that last changed ``held``, or of a later entry.
    changed_at: list[int]

    # For each cluster id, the index of the entry that added the cluster to ``table``, or of a later entry.
    listed_at: dict[str, int]


@contextmanager
def backup_at(
    bucket: Bucket, moment: datetime | None, progress: Progress | None
) -> Iterator[tuple[IO[bytes], str]]:
    """Yield a temporary backup file for ``moment``, and that moment as text.

    If ``moment`` is None, each group is restored as far as the backup has it. Raises ``BackupError`` and
    ``FatalNodeError``.
    """
    moment_ms = None if moment is None else (moment - _EPOCH) // timedelta(milliseconds=1)
    with ExitStack() as files:
        with os_errors_translated("the backup can't be written to TMPDIR"):
            parts = _Replay(bucket, files, progress).parts_or_advice(moment_ms)
            file = parts[0].file
            if parts[0].table is not None:
                file = files.enter_context(tempfile.TemporaryFile())
                write_tar([BackupPart(Path(), p.group, p.file, 0, p.file.tell()) for p in parts], file)
            file.flush()
        if moment_ms is None:
            moment_ms = min(part.chain.newest.until_ms for part in parts if part.chain.newest)
        yield file, moment_text(moment_ms)


def restorable_periods(bucket: Bucket, progress: Progress | None) -> list[Period]:
    """Return the periods for which all objects are listed, oldest first.

    Raises the same errors as ``backup_at``.
    """
    with ExitStack() as files, os_errors_translated("the backup can't be written to TMPDIR"):
        return _Replay(bucket, files, progress).periods()


class _Replay:
    """Rebuilds the state of a store's clusters from the objects in a bucket."""

    def __init__(self, bucket: Bucket, files: ExitStack, progress: Progress | None) -> None:
        """Temporary files are added to ``files``, which closes them."""
        self._bucket = bucket
        self._files = files
        self._progress = progress
        self._unusable: dict[str, Unusable] = {}
        self._list()

    def _list(self) -> None:
        sizes = self._bucket.sizes()
        self._chains = chains_of({name: size for name, size in sizes.items() if name not in self._unusable})
        for chain in self._chains.values():
            chain.snapshots = [
                each for each in chain.snapshots if self._unusable.keys().isdisjoint(chain.piece_names(each))
            ]
        homes = sorted({chain.home_id for chain in chains_of(sizes).values()})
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

    def _chain(self, cluster_id: str) -> Chain:
        return self._chains.get(cluster_id, Chain(self._home_id, cluster_id))

    def periods(self) -> list[Period]:
        """Return the home cluster's periods, without the times that another group of the store lacks."""
        found = self._chain(self._home_id).periods()
        if not found or len(self._chains) == 1:
            return found
        # Only the home cluster's table tells whether a group was added or removed, or its backup is short.
        begin_ms = found[0].first_ms
        end_ms = found[-1].last_ms
        at_begin = self._members(begin_ms)
        at_end = self._members(None)
        for cluster_id in self._chains.keys() | at_begin | at_end:
            chain = self._chain(cluster_id)
            own = chain.periods()
            if cluster_id not in at_begin:
                added_ms = min((each.since_ms or each.until_ms for each in chain.segments), default=begin_ms)
                own.insert(0, Period(begin_ms, added_ms - 1))
            if cluster_id not in at_end and chain.newest is not None:
                own.append(Period(chain.newest.until_ms + 1, end_ms))
            found = _common_periods(found, own)
        return found

    def _members(self, moment_ms: int | None) -> set[str]:
        """Return the ids of the store's clusters at the moment, or all known ids if it can't be restored."""
        try:
            table = self._part(self._home_id, "the cluster", moment_ms, {}).table
        except _Unrestorable:
            return set(self._chains)
        finally:
            self._files.close()
        return {self._home_id} | {group.cluster_id for group in (table.groups.values() if table else ())}

    def parts_or_advice(self, moment_ms: int | None) -> list[_Part]:
        """Return the parts for a moment, with the home cluster's part first.

        Raises ``BackupError``, whose message suggests a moment that can be restored.
        """
        try:
            return self._parts(moment_ms)
        except _Unrestorable as error:
            wanted = "the end of the backup" if moment_ms is None else moment_text(moment_ms)
            why = "; ".join(map(str, [error, *self._unusable.values()]))
            problem = f"{self._bucket.url}: {wanted} can't be restored: {why}"
            earlier_ms = error.earlier_ms
        advice = _NO_EARLIER
        for _ in range(_ATTEMPTS):
            if earlier_ms is None:
                break
            self._files.close()
            try:
                self._parts(earlier_ms)
            except _Unrestorable as error:
                earlier_ms = error.earlier_ms
            else:
                advice = f"The last moment before it that can be restored is {moment_text(earlier_ms)}"
                break
        else:
            advice = "Try an earlier moment"
        if moment_ms is not None and (later_ms := self._next_moment(moment_ms)) is not None:
            if advice == _NO_EARLIER:
                advice = f"The backup begins at {moment_text(later_ms)}"
            else:
                advice += f". The backup continues at {moment_text(later_ms)}"
        raise BackupError(f"{problem}. {advice}")

    def _next_moment(self, moment_ms: int) -> int | None:
        """Return the next moment at which all groups that have a gap at ``moment_ms`` can be restored.

        Groups without any later moment are ignored. Returns None if there is no such moment.
        """
        following = [
            next((each.first_ms for each in chain.periods() if each.last_ms >= moment_ms), moment_ms)
            for chain in self._chains.values()
            if chain.cluster_id == self._home_id or chain.before(moment_ms)
        ]
        return max((each for each in following if each > moment_ms), default=None)

    def _parts(self, moment_ms: int | None) -> list[_Part]:
        """Return parts that have all shards, with the home cluster's first. Raises ``_Unrestorable``."""
        # For each cluster that must stop early, the index of the last entry to apply.
        limits: dict[str, int] = {}
        parts: dict[str, _Part] = {}
        for _ in range(_ATTEMPTS):
            if self._home_id not in parts:
                parts[self._home_id] = self._part(self._home_id, "the cluster", moment_ms, limits)
            home = parts[self._home_id]
            if home.table is None:
                return [home]
            names = {group.cluster_id: name for name, group in home.table.groups.items()}
            for cluster_id in [each for each in names if each not in parts]:
                try:
                    parts[cluster_id] = self._part(
                        cluster_id, f"group {names[cluster_id]}", moment_ms, limits
                    )
                except _Unrestorable as error:
                    # The group may have been added later than the store began, so suggest a time before that.
                    if error.earlier_ms is None:
                        error.earlier_ms = _last_moment(home.chain, moment_ms, home.listed_at[cluster_id])
                    raise
            found = [home, *(parts[each] for each in names if each != self._home_id)]
            if not (ahead := _clusters_ahead(found)):
                return found
            for cluster_id, index in ahead.items():
                limits[cluster_id] = index - 1
                parts.pop(cluster_id).file.close()
        raise _Unrestorable("no group has some of the shards", _last_moment(home.chain, moment_ms))

    def _part(self, cluster_id: str, name: str, moment_ms: int | None, limits: dict[str, int]) -> _Part:
        """Rebuild one cluster at a moment, or up to its index in ``limits``. Raises ``_Unrestorable``."""
        while True:
            chain = self._chain(cluster_id)
            try:
                index = limits[cluster_id] if cluster_id in limits else self._last_index(chain, moment_ms)
                if index is not None and (route := chain.route(index)) is not None:
                    return self._apply(chain, *route, index)
            except Unusable as error:
                # Other objects may replace this one: an older snapshot, or a merged segment.
                self._unusable[error.name] = error

                self._list()
                continue
            earlier_ms = _last_moment(chain, moment_ms, limits.get(cluster_id))
            if moment_ms is not None and chain.newest is not None and moment_ms > chain.newest.until_ms:
                raise _Unrestorable(f"the backup of {name} ends before it", earlier_ms)
            if moment_ms is not None and chain.segments and chain.before(moment_ms) is None:
                raise _Unrestorable(f"the backup of {name} has nothing that old", earlier_ms)
            raise _Unrestorable(f"a snapshot or log entries of {name} are missing", earlier_ms)

    def _last_index(self, chain: Chain, moment_ms: int | None) -> int | None:
        """Return the index of the moment's last entry, or None if it is unknown. Raises ``Unusable``."""
        # Damaged segments count here, so that a damaged end of the backup doesn't go unnoticed.
        if moment_ms is None:
            damaged = chains_of(dict.fromkeys(self._unusable, 0)).get(chain.cluster_id)
            return max((each.last for each in chain.segments + (damaged or chain).segments), default=None)
        if (bounds := chain.bounds(moment_ms)) is None or (segments := chain.cover(*bounds)) is None:
            return None
        entries = self._entries(chain, segments, *bounds)
        return next((entry.index - 1 for entry in entries if entry_wall_ms(entry) > moment_ms), bounds[1])

    def _entries(self, chain: Chain, segments: Sequence[Segment], after: int, last: int) -> Iterator[Entry]:
        for excerpt in read_segments(self._bucket, chain, segments):
            if excerpt.level > FEATURE_LEVEL:
                raise BackupError(f"{self._bucket.url} is from a later release of raftkv. Use that release")
            for entry in excerpt.entries:
                if after < entry.index <= last:
                    after = entry.index
                    yield entry

    def _apply(self, chain: Chain, snapshot: Snapshot, segments: Sequence[Segment], last: int) -> _Part:
        """Apply the entries up to ``last`` to ``snapshot``, and save the result. Raises ``Unusable``."""
        machine, source = self._load(chain, snapshot)
        meta = source.meta
        revisions = (-1, -1)
        file = self._files.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        part = _Part(chain, file, "", [LocalShard()] * SHARDS, None, [meta.index] * SHARDS, {})

        def note_changes() -> None:
            nonlocal revisions
            now = machine.store.mod_revision(STATE_KEY), machine.store.mod_revision(TABLE_KEY)
            if now != revisions:
                revisions = now
                _note_groups(part, machine, meta.index)

        note_changes()
        with step(self._progress, "log entries applied", last - meta.index) as advance:
            for entry in self._entries(chain, segments, meta.index, last):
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

    def _load(self, chain: Chain, snapshot: Snapshot) -> tuple[KvMachine, SnapshotReader]:
        """Return a snapshot's state, and a reader with its header. Raises ``Unusable`` and ``FatalNodeError``."""
        with tempfile.TemporaryFile() as file:
            with step(self._progress, PIECES, snapshot.pieces) as advance:
                for piece in read_snapshot(self._bucket, chain, snapshot):
                    file.write(piece)
                    advance(1)
            size_bytes = file.tell()
            restore = KvMachine().create_restorer()
            file.seek(0)
            reader = SnapshotReader(file, Path(chain.piece_names(snapshot)[-1]))
            with step(self._progress, "bytes loaded", size_bytes) as advance:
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


def _common_periods(some: Sequence[Period], others: Sequence[Period]) -> list[Period]:
    """Return the periods that are in both lists. Periods that touch are joined."""
    found: list[Period] = []
    for first_ms, last_ms in sorted((max(a[0], b[0]), min(a[1], b[1])) for a in some for b in others):
        if first_ms > last_ms:
            continue
        if found and first_ms <= found[-1].last_ms + 1:
            found[-1] = Period(found[-1].first_ms, max(last_ms, found[-1].last_ms))
        else:
            found.append(Period(first_ms, last_ms))
    return found


def _note_groups(part: _Part, machine: KvMachine, index: int) -> None:
    if machine.shards is not None:
        for shard, (old, new) in enumerate(zip(part.held, machine.shards.held, strict=True)):
            if (old.stage, old.epoch) != (new.stage, new.epoch):
                part.changed_at[shard] = index
        part.group, part.held = machine.shards.group, list(machine.shards.held)
    if (item := machine.store.get(TABLE_KEY)) is not None:
        part.table = ShardOwnerTable.decode(item.value)
        for group in part.table.groups.values():
            part.listed_at.setdefault(group.cluster_id, index)


def _clusters_ahead(parts: Sequence[_Part]) -> dict[str, int]:
    """Find the clusters that are so far ahead in a move that no part has the shard.

    Returns, by cluster id, the index of the entry before which the replay must stop.
    """
    found: dict[str, int] = {}
    for shard in range(SHARDS):
        held = [part.held[shard] for part in parts]
        if source_of(held, 0) is None:
            part = parts[
                max(range(len(parts)), key=lambda at: (held[at].epoch, held[at].stage is ShardStage.NONE))
            ]
            index = part.changed_at[shard]
            found[part.chain.cluster_id] = min(index, found.get(part.chain.cluster_id, index))
    return found


def _last_moment(chain: Chain, before_ms: int | None, before_index: int | None = None) -> int | None:
    """Return the last moment for which ``chain`` lists all objects, or None.

    The moment is before ``before_ms`` and before the entry ``before_index``. None means no limit.
    """
    periods = chain.periods()
    ends = [
        each.until_ms if before_index is None or each.last < before_index else each.since_ms - 1
        for each in chain.segments
        if before_index is None or each.after < before_index
    ]
    usable = (
        end
        for end in sorted(ends, reverse=True)
        if (before_ms is None or end < before_ms) and any(first <= end <= last for first, last in periods)
    )
    return next(usable, None)
