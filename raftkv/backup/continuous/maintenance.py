"""Background maintenance of a continuous backup: loss detection, scrubbing, pruning and merging.

The backup's objects are log segments and snapshot chunks. One cluster's objects form its *chain*, and its
*latest restore point* is the newest state that they can restore.

Missing objects are detected by listing the bucket, and corrupt objects by reading them back (*scrubbing*). If
a cluster's latest restore point depends on such an object, its ``ClusterCopier`` is notified and takes a new
snapshot.

The same happens for an *archived* object, which is in a storage class such as Glacier. But the operator can
retrieve it, so it is retained, and expires, like a readable object.
"""

import time
from collections.abc import Callable, Container, Mapping
from math import inf
from typing import NamedTuple

from raftkv.backup.continuous import compaction
from raftkv.backup.continuous.bucket import BackupBucket, UnreadableObjectError
from raftkv.backup.continuous.catalog import BackupChain, group_into_chains, is_backup_object
from raftkv.backup.continuous.copier import ClusterCopier
from raftkv.backup.continuous.metrics import BackupMetrics
from raftkv.backup.continuous.retention import RetentionPeriodTracker

MAINTENANCE_INTERVAL_S = 5.0
"""How often to call ``refresh_listing_if_due``, ``prune_and_merge`` and ``scrub_objects``."""

_MAX_LISTING_AGE_S = 60.0

# The listing interval is one second per 50 objects, up to ``_MAX_LISTING_AGE_S``.
_LISTED_OBJECTS_PER_S = 50

# Limits on ``scrub_objects``, which also apply to the first read of each new object.
_MAX_SCRUB_BYTES_PER_S = 1 << 20
_MAX_READS_PER_SCRUB = 25

# The rates at which old objects are scrubbed again. The two times add up: 100 objects (100 s) with a total of
# 5,000 KiB (50 s) are reread every 150 s.
_REREAD_BYTES_PER_S = 100 << 10
_REREAD_OBJECTS_PER_S = 1


class _RestorePoint(NamedTuple):
    copier: ClusterCopier
    log_index: int


class BackupMaintenance:
    """The periodic tasks that check a bucket's objects, merge small segments and delete expired objects.

    All methods may raise ``BackupError``. Only ``list_objects_and_report_losses`` may be called from another
    thread.
    """

    def __init__(
        self,
        bucket: BackupBucket,
        get_copiers: Callable[[], Mapping[str, ClusterCopier | None]],
        metrics: BackupMetrics,
        *,
        retention: RetentionPeriodTracker,
        warn: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Set up maintenance for ``bucket``.

        ``get_copiers`` returns a mapping from each of the store's cluster ids to its copier, or to None if
        the copier hasn't started yet.
        """
        # Set by the caller when space runs out, so that the next pruning deletes more.
        self.is_bucket_full = False
        self._bucket = bucket
        self._get_copiers = get_copiers
        self._metrics = metrics
        self._retention = retention
        self._warn = warn
        self._clock = clock
        # Object sizes by name, without the objects that were pruned since the listing.
        self._last_listing: dict[str, int] = {}
        self._listed_at_s = -inf
        self._has_pruned_since_listing = True
        self._corrupt_objects = frozenset[str]()
        self._archived_objects = frozenset[str]()
        # When each object is next due for scrubbing, by name.
        self._scrub_due_at_s: dict[str, float] = {}
        # Scrubbing pauses until this time. Each read advances it by one second per MiB.
        self._scrub_throttled_until_s = -inf

    def refresh_listing_if_due(self, *, force: bool = False) -> None:
        """List the bucket if a listing is due, and save the result for pruning and scrubbing.

        The operator is warned about objects that were lost since the last listing, even if only older restore
        points depend on them.
        """
        interval_s = min(_MAX_LISTING_AGE_S, len(self._last_listing) / _LISTED_OBJECTS_PER_S)
        if not force and not self.is_bucket_full and self._clock() < self._listed_at_s + interval_s:
            return
        listing = self.list_objects_and_report_losses()
        if self._find_missing_objects(listing):
            # A listing can miss segments while another process merges them, so confirm with a second listing.
            listing = self.list_objects_and_report_losses()
        if missing := self._find_missing_objects(listing):
            others_clause = f", and so are {len(missing) - 1:,} more" if len(missing) > 1 else ""
            self._metrics.losses.inc()
            self._warn(
                f"{self._bucket.url}: the object {missing[0]} is missing{others_clause}, so some restore "
                "points may be lost. Make sure that no other program or lifecycle rule deletes objects there"
            )
        self._last_listing = listing
        self._listed_at_s = self._clock()
        self._has_pruned_since_listing = False
        self._corrupt_objects &= frozenset(listing)
        self._archived_objects &= frozenset(listing)
        # New objects are due for scrubbing immediately.
        self._scrub_due_at_s = {name: self._scrub_due_at_s.get(name, self._listed_at_s) for name in listing}

    def list_objects_and_report_losses(self) -> dict[str, int]:
        """List the bucket, and notify each copier whose latest restore point is lost.

        Such a copier then takes a new snapshot. Returns the listing, as object sizes by name.
        """
        # NB: Read the restore points first, so that the listing includes every object that they depend on.
        restore_points = {
            cluster_id: _RestorePoint(copier, log_index)
            for cluster_id, copier in self._get_copiers().items()
            if copier and (log_index := copier.restorable_index) is not None
        }
        listing = self._list_objects_and_refresh_retention()
        if self._find_unrestorable_chains(restore_points, listing):
            # A listing can miss segments while another process merges them, so confirm with a second listing.
            listing = self._list_objects_and_refresh_retention()
            for copier, chain in self._find_unrestorable_chains(restore_points, listing):
                self._metrics.losses.inc()
                copier.on_objects_lost(chain)
        return listing

    def _find_unrestorable_chains(
        self, restore_points: Mapping[str, _RestorePoint], listing: dict[str, int]
    ) -> list[tuple[ClusterCopier, BackupChain]]:
        """Return the chains whose listed objects don't reach their restore point, each with its copier."""
        chains = self._build_intact_chains(listing)
        unrestorable = []
        for cluster_id, restore_point in restore_points.items():
            empty_chain = BackupChain(home_cluster_id="", cluster_id=cluster_id)
            chain = chains.get(cluster_id, empty_chain)
            if chain.plan_restore(restore_point.log_index) is None:
                unrestorable.append((restore_point.copier, chain))
        return unrestorable

    def prune_and_merge(self) -> None:
        """Delete expired objects and merge small segments, at most once per listing.

        A full bucket is pruned *aggressively*, except for clusters that are uploading a snapshot. That also
        deletes old segments that can't be restored, and the spare snapshot that is normally retained in case
        another is corrupt.
        """
        if self._has_pruned_since_listing:
            return
        is_bucket_full = self.is_bucket_full
        self.is_bucket_full = False
        self._has_pruned_since_listing = True
        for cluster_id in group_into_chains(self._last_listing):
            # Don't prune aggressively during a snapshot upload, because objects that the snapshot needs look
            # unused until it is complete.
            copier = self._get_copiers().get(cluster_id)
            is_taking_snapshot = copier is not None and copier.is_taking_snapshot
            self._delete_expired_objects(cluster_id, aggressive=is_bucket_full and not is_taking_snapshot)
        self._retention.save()
        for chain in self._build_intact_chains(self._last_listing).values():
            now_ms = self._now_for_retention_ms(chain)
            for read_error in compaction.merge_segments(self._bucket, chain, now_ms):
                self._handle_read_error(read_error)

    def scrub_objects(self) -> None:
        """Read back a rate-limited batch of objects to detect corruption.

        Each object is read soon after it is written, and then periodically.
        """
        now_s = self._clock()
        # Unused read capacity accumulates for at most one interval.
        self._scrub_throttled_until_s = max(self._scrub_throttled_until_s, now_s - MAINTENANCE_INTERVAL_S)
        reread_interval_s = (
            len(self._last_listing) / _REREAD_OBJECTS_PER_S
            + sum(self._last_listing.values()) / _REREAD_BYTES_PER_S
        )
        due_names = [
            name
            for name, due_at_s in self._scrub_due_at_s.items()
            if due_at_s <= now_s and name in self._last_listing
        ]
        due_names.sort(key=self._get_scrub_priority, reverse=True)
        for name in due_names[:_MAX_READS_PER_SCRUB]:
            if self._scrub_throttled_until_s >= now_s:
                break
            self._scrub_due_at_s[name] = now_s + reread_interval_s
            self._scrub_throttled_until_s += self._last_listing[name] / _MAX_SCRUB_BYTES_PER_S
            self._verify_object(name)

    def _get_scrub_priority(self, name: str) -> tuple[float, bool, str]:
        """Rank the most overdue object highest. On a tie, prefer snapshots, and then newer objects."""
        is_snapshot_chunk = not name.endswith(".log")
        urgency = -self._scrub_due_at_s[name]
        return urgency, is_snapshot_chunk, name

    def _list_objects_and_refresh_retention(self) -> dict[str, int]:
        """Return the sizes of all segments and chunks, by name."""
        listing = self._bucket.list_object_sizes()
        self._retention.refresh_from_listing(listing)
        return {name: size for name, size in listing.items() if is_backup_object(name)}

    def _verify_object(self, name: str) -> bool:
        """Read an object, record any corruption, and return whether it is intact or archived."""
        try:
            self._bucket.read(name)
        except UnreadableObjectError as error:
            # A missing object may have been merged. The next listing will show whether it is lost.
            if not error.is_missing:
                self._handle_read_error(error)
            return error.is_archived and name not in self._corrupt_objects
        self._corrupt_objects -= {name}
        self._archived_objects -= {name}
        self._metrics.read_back_bytes.inc(self._last_listing[name])
        return True

    def _handle_read_error(self, error: UnreadableObjectError) -> None:
        if error.is_archived:
            self._handle_archived_object(error.name)
        else:
            self._handle_corrupt_object(error.name)

    def _handle_archived_object(self, name: str) -> None:
        if name not in self._archived_objects:
            self._archived_objects |= {name}
            self._metrics.losses.inc()
            self._warn(
                f"{self._bucket.url}: the object {name} is archived, in a storage class such as Glacier, so "
                "some restores must wait until you retrieve it. Remove the lifecycle rule that does this"
            )
            self.list_objects_and_report_losses()

    def _handle_corrupt_object(self, name: str) -> None:
        if name not in self._corrupt_objects:
            self._corrupt_objects |= {name}
            self._metrics.losses.inc()
            self._warn(
                f"{self._bucket.url}: the object {name} is corrupt, so some restore points may be lost. "
                "Check the disk or the server that stores it"
            )
            self.list_objects_and_report_losses()

    def _delete_expired_objects(self, cluster_id: str, *, aggressive: bool) -> None:
        """Delete a cluster's expired objects.

        Before an old snapshot is deleted, the oldest retained snapshot is read back, to check that it can
        replace the old one. If it is missing or corrupt, the expired objects are recomputed without it.
        """
        listed_chain = group_into_chains(self._last_listing)[cluster_id]
        unreadable_chunks: set[str] = set()
        while True:
            intact_chain = compaction.exclude_unusable_objects(
                listed_chain, self._corrupt_objects | unreadable_chunks
            )
            expired = self._find_expired_objects(intact_chain, aggressive=aggressive)
            unreadable_chunk = self._find_unreadable_retained_chunk(intact_chain, set(expired))
            if unreadable_chunk is None:
                break
            unreadable_chunks.add(unreadable_chunk)

        expired += self._find_expired_corrupt_segments(listed_chain, intact_chain, set(expired))
        unique_expired = dict.fromkeys(expired)
        self._last_listing = {
            name: size for name, size in self._last_listing.items() if name not in unique_expired
        }
        self._bucket.delete(list(unique_expired))

    def _find_unreadable_retained_chunk(self, chain: BackupChain, expired: Container[str]) -> str | None:
        """Read back the oldest retained snapshot, and return its first unreadable chunk, or None.

        Nothing is read if no snapshot has expired, or if all have.
        """
        # A snapshot is retained unless its final chunk has expired.
        retained = [
            snapshot for snapshot in chain.snapshots if chain.chunk_names(snapshot)[-1] not in expired
        ]
        if not retained or retained == chain.snapshots:
            return None
        for name in chain.chunk_names(retained[0]):
            if not self._verify_object(name):
                return name
        return None

    def _find_expired_corrupt_segments(
        self, listed_chain: BackupChain, intact_chain: BackupChain, expired: Container[str]
    ) -> list[str]:
        """Return the names of the corrupt segments that precede an expired segment.

        ``expired`` never includes them, because it is computed from ``intact_chain``.
        """
        expired_segments = [
            segment for segment in intact_chain.segments if intact_chain.segment_name(segment) in expired
        ]
        if not expired_segments:
            return []
        last_expired = max(expired_segments)
        earlier_names = [
            intact_chain.segment_name(segment) for segment in listed_chain.segments if segment < last_expired
        ]
        return [name for name in earlier_names if name in self._corrupt_objects]

    def _find_expired_objects(self, chain: BackupChain, *, aggressive: bool) -> list[str]:
        """Return the names of expired objects in deletion order."""
        retain_ms = self._retention.duration_ms
        if retain_ms is None:
            return []
        # Ages are normally measured from the newest segment. A full bucket accepts no new segments, so use
        # the real time, or nothing more would expire.
        now_ms = int(time.time() * 1000) if aggressive else self._now_for_retention_ms(chain)
        is_active = chain.cluster_id in self._get_copiers()
        return compaction.find_expired_objects(
            chain, now_ms - retain_ms, now_ms, is_cluster_active=is_active, is_bucket_full=aggressive
        )

    def _now_for_retention_ms(self, chain: BackupChain) -> int:
        """Return the current Unix time for calculating the age of a chain's objects.

        For a cluster that is still backed up, the time is capped at the end of its newest segment, so that
        neither a wrong clock nor a stalled backup causes objects to expire.
        """
        now_ms = int(time.time() * 1000)
        if chain.cluster_id not in self._get_copiers():
            return now_ms
        return min(now_ms, chain.newest_segment.until_ms if chain.newest_segment else 0)

    def _find_missing_objects(self, listing: dict[str, int]) -> list[str]:
        """Return the objects that disappeared since the last listing without being merged or expiring."""
        unlisted_names = self._last_listing.keys() - listing.keys()
        if not unlisted_names:
            return []
        current_chains = group_into_chains(listing)
        missing = []
        for cluster_id, chain_of_both_listings in group_into_chains(self._last_listing | listing).items():
            empty_chain = BackupChain(chain_of_both_listings.home_cluster_id, cluster_id)
            current_chain = current_chains.get(cluster_id, empty_chain)
            unmerged_names = _exclude_merged_segments(unlisted_names, chain_of_both_listings, current_chain)
            # Another backup process may have deleted expired objects, possibly aggressively.
            intact_chain = compaction.exclude_unusable_objects(chain_of_both_listings, self._corrupt_objects)
            expired = set(self._find_expired_objects(intact_chain, aggressive=True))
            missing += [name for name in unmerged_names if name not in expired]
        # Corrupt objects have already been reported.
        return [name for name in missing if name not in self._corrupt_objects]

    def _build_intact_chains(self, listing: dict[str, int]) -> dict[str, BackupChain]:
        """Group the listed objects by cluster id, without incomplete snapshots or unreadable objects."""
        unreadable_objects = self._corrupt_objects | self._archived_objects
        return {
            cluster_id: compaction.exclude_unusable_objects(chain, unreadable_objects)
            for cluster_id, chain in group_into_chains(listing).items()
        }


def _exclude_merged_segments(
    names: Container[str], chain: BackupChain, current_chain: BackupChain
) -> list[str]:
    """Return the ``names`` that belong to the segments and complete snapshots of ``chain``.

    Segments whose entries ``current_chain`` still covers count as merged, and are left out.
    """
    chunk_names = [
        name for snapshot in chain.snapshots for name in chain.chunk_names(snapshot) if name in names
    ]
    segment_names = [
        name
        for segment in chain.segments
        if (name := chain.segment_name(segment)) in names
        and current_chain.find_covering_segments(segment.after_index, segment.last_index) is None
    ]
    return chunk_names + segment_names
