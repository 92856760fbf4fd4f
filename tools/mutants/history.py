"""Mutants of the history and its archives, for ``table.py``."""

from collections.abc import Sequence

import apsw
from msgspec.structs import replace

from raftkv.api.sharding import history as history_range
from raftkv.archive import eviction, filling, hot_keys, prefixes, range_gaps, sqlite
from raftkv.archive.buffer import ChangeBuffer
from raftkv.archive.coverage import BackfillTracker
from raftkv.archive.file import ArchiveFile
from raftkv.archive.guard import ArchiveErrorGuard, FlushBatch
from raftkv.archive.large_deletions import LargeDeletionTracker
from raftkv.archive.purges import RecentPurges
from raftkv.archive.reader import ArchiveReader
from raftkv.archive.writer import ArchiveWriter
from raftkv.database.history import merging, reading
from raftkv.database.history.merging import attach_history_positions
from raftkv.database.history.point_in_time import HistoryPosition, PointInTime
from raftkv.server.membership import history_guard
from raftkv.server.snapshots.erasure import PurgeEraser
from raftkv.state_machine.engine.timeline import Timeline
from tools.mutants import history_scenarios as scenarios
from tools.mutants.mutant import Mutant, edit


def _noop(*_: object) -> None:
    pass


def _pin_to_local_revisions(pages: Sequence[reading.GroupKeyStatesPage]) -> tuple[PointInTime, ...]:
    return attach_history_positions(
        [
            replace(page, history_positions=[HistoryPosition(revision) for revision in page.revisions])
            for page in pages
        ]
    )


async def _always_exact(self: ArchiveReader, revision: int) -> bool:
    return True


def _disable_checksums(connection: apsw.Connection) -> None:
    connection.execute("PRAGMA checksum_verification = OFF").fetchall()


async def _async_noop(*_: object, **__: object) -> None:
    pass


async def _find_no_gap(*_: object, **__: object) -> int:
    return 0


def _keep_only_later_batch(self: FlushBatch, later: FlushBatch) -> FlushBatch:
    return later


_original_resolve_wall_time = reading.HistoryReader._resolve_wall_time


def _ignore_pins_after_rejoin(
    self: reading.HistoryReader, moment: PointInTime, wall_ms: int, now_ms: int
) -> HistoryPosition:
    has_rejoined = not (
        self._machine.timeline.covers_entire_past
        or self._shard_locator.identity.cluster_id in moment.pinned_positions
    )
    return _original_resolve_wall_time(
        self, replace(moment, pinned_positions={}) if has_rejoined else moment, wall_ms, now_ms
    )


ALL = (
    Mutant(
        "lookup by age ignores a clock rewind",
        ((Timeline, "unrecorded_rewind_ms", lambda *_: 0),),
        scenario=scenarios.clock_corrected,
    ),
    Mutant(
        "ambiguous time accepted after a clock rewind",
        ((reading, "_require_unambiguous_time", _noop),),
        scenario=scenarios.clock_corrected,
    ),
    Mutant(
        "preview pins an inexact local revision",
        (
            (history_range, "attach_history_positions", _pin_to_local_revisions),
            (ArchiveReader, "is_time_lookup_exact", _always_exact),
        ),
        scenario=scenarios.preview_on_member_with_small_archive,
    ),
    Mutant(
        "joining cluster exposes its earlier history",
        ((Timeline, "on_sharded_store_joined", _noop),),
        scenario=scenarios.cluster_with_history_joins,
    ),
    Mutant(
        "rejoined group ignores pinned positions",
        ((reading.HistoryReader, "_resolve_wall_time", _ignore_pins_after_rejoin),),
        scenario=scenarios.group_joins_again,
    ),
    Mutant(
        "superseded deletion reported as the latest",
        ((merging, "_drop_possibly_superseded_deletions", _noop),),
        scenario=scenarios.deleted_again_in_a_removed_group,
    ),
    Mutant(
        "restored cluster serves pre-restore times",
        ((Timeline, "covers_time", lambda *_: True),),
        scenario=scenarios.query_time_before_restore,
    ),
    Mutant(
        "archive not erased after a missed purge",
        ((ArchiveFile, "erase_history_if_purge_missed", lambda self, notes: notes),),
        scenario=scenarios.purge_while_member_is_down,
    ),
    Mutant(
        "member lists only some of the missed purges",
        (edit(RecentPurges, "find", "self._complete_after_revision <= after and ", ""),),
        scenario=scenarios.purge_while_member_is_down,
    ),
    Mutant(
        "purge leaves the log and the snapshots",
        ((PurgeEraser, "check", _noop),),
        scenario=scenarios.purge_in_a_quiet_store,
    ),
    Mutant(
        "member with the only history copy removed",
        ((history_guard, "find_removal_blocker", _noop),),
        scenario=scenarios.only_member_replaced,
    ),
    Mutant(
        "the archive's indexes have no checksums",
        ((sqlite, "require_checksums", _disable_checksums),),
        scenario=scenarios.bit_flipped_in_an_index,
    ),
    Mutant(
        "low-priority history not evicted first",
        ((eviction, "evict_low_priority_changes", lambda *_: False),),
        scenario=scenarios.many_jobs,
    ),
    Mutant(
        "removed group keeps its log",
        (edit(PurgeEraser, "_purged_revision", "machine.shards is None", "True"),),
        scenario=scenarios.purge_while_group_is_removed,
    ),
    Mutant(
        "hot keys not evicted first",
        ((hot_keys, "choose", lambda *_: False),),
        scenario=scenarios.floods,
    ),
    Mutant(
        "small prefixes not spared",
        ((prefixes, "_is_large_prefix", lambda *_: True),),
        scenario=scenarios.migration,
    ),
    Mutant(
        "large prefixes not narrowed",
        ((prefixes.PrefixSizes, "narrow", lambda _, prefix: [prefix]),),
        scenario=scenarios.migration,
    ),
    Mutant(
        "crowded prefix thinned key by key",
        ((hot_keys, "_find_crowded", lambda *_: []),),
        scenario=scenarios.crowded_prefix,
    ),
    Mutant(
        "full archive buffer drops all changes",
        ((ChangeBuffer, "drop_busiest_keys", lambda *_: False),),
        scenario=scenarios.floods,
    ),
    Mutant(
        "replay fills the archive's buffer",
        (edit(ArchiveWriter, "_buffer_changes", "if self.store.revision <=", "if 0 >"),),
        scenario=scenarios.crash_with_long_replay,
    ),
    Mutant(
        "oversized deletion evicts other keys",
        ((LargeDeletionTracker, "find_oversized", lambda *_: []),),
        scenario=scenarios.oversized_deletion,
    ),
    Mutant(
        "history eviction records no gap",
        ((range_gaps, "merge_gaps", lambda gaps, more: tuple(gaps)),),
        scenario=scenarios.many_jobs,
    ),
    Mutant(
        "dropped history not backfilled",
        ((BackfillTracker, "resume_backfill", _async_noop),),
        scenario=scenarios.rolling_disk_shortage,
    ),
    Mutant(
        "history loss warning never clears",
        ((BackfillTracker, "update_loss_status", _async_noop),),
        scenario=scenarios.rolling_disk_shortage,
    ),
    Mutant(
        "history gaps not backfilled",
        ((BackfillTracker, "find_last_gap_revision", _find_no_gap),),
        scenario=scenarios.nearly_full_disk,
    ),
    Mutant(
        "history is lost without a warning",
        ((filling, "_find_last_missing_change_time", lambda *_: 0),),
        scenario=scenarios.only_member_short_of_space,
    ),
    Mutant(
        "locked archive erased as corrupt",
        ((sqlite, "is_corruption", lambda _: True),),
        scenario=scenarios.archive_locked,
    ),
    Mutant(
        "blocked archive drops unflushed changes",
        ((FlushBatch, "merge", _keep_only_later_batch),),
        scenario=scenarios.archive_locked,
    ),
    Mutant(
        "blocked archive serves purged history",
        ((ArchiveErrorGuard, "raise_if_blocked", _noop), (ArchiveWriter, "raise_if_blocked", _noop)),
        scenario=scenarios.archive_locked,
    ),
)
