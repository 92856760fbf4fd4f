"""Background maintenance of a continuous backup: loss detection, scrubbing, pruning and merging.

The backup's objects are log segments and snapshot chunks. One cluster's objects form its *chain*, and its
*latest restore point* is the newest state that they can restore.

Missing objects are detected by listing the bucket, and corrupt objects by reading them back (*scrubbing*). If
a cluster's latest restore point depends on such an object, its ``ClusterCopier`` is notified and takes a new
snapshot (see docs/decisions/66-backups.md).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from math import inf

from raftkv.backup.continuous import compaction
from raftkv.backup.continuous.bucket import BackupBucket, UnreadableObjectError
from raftkv.backup.continuous.catalog import BackupChain, group_into_chains, is_backup_object
from raftkv.backup.continuous.copier import ClusterCopier
from raftkv.backup.continuous.metrics import BackupMetrics
from raftkv.backup.continuous.retention import RetentionPolicy

MAINTENANCE_INTERVAL_S = 5.0
"""How often to call ``detect_missing_objects``, ``prune_and_merge`` and ``scrub_objects``."""

_MAX_LISTING_AGE_S = 60.0

# The listing interval is one second per 50 objects, so small backups are listed more often.
_LISTED_PER_S = 50

# Scrubbing limits: the overall read rate, the objects per call, and the rate of periodic rereads.
_READ_BYTES_PER_S = 1 << 20
_READS_PER_ROUND = 25
_REREAD_BYTES_PER_S = 100 << 10
_REREAD_OBJECTS_PER_S = 1


class BackupMaintenance:
    """The periodic tasks that check a bucket's objects, merge small segments and delete expired objects.

    All methods may raise ``BackupError``. Only ``list_and_check_restore_points`` may be called from another
    thread.
    """

    def __init__(
        self,
        bucket: BackupBucket,
        copiers: Callable[[], Mapping[str, ClusterCopier | None]],
        metrics: BackupMetrics,
        *,
        retention: RetentionPolicy,
        warn: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Set up maintenance for ``bucket``.

        ``copiers`` returns a mapping from each of the store's cluster ids to its copier, or to None if the
        copier hasn't started yet.
        """
        self.is_full = False
        """Set by the caller when the bucket runs out of space. The next pruning then deletes more."""
        self._bucket = bucket
        self._get_copiers = copiers
        self._metrics = metrics
        self._retention = retention
        self._warn = warn
        self._clock = clock
        # Object sizes by name, from the last listing.
        self._sizes: dict[str, int] = {}
        self._listed_at_s = -inf
        # Whether ``prune_and_merge`` has already processed the last listing.
        self._is_pruned = True
        self._corrupt_objects = frozenset[str]()
        # When each object is next due for scrubbing, by name.
        self._scrub_due_at_s: dict[str, float] = {}
        # The rate limiter for scrubbing: each read advances this time, and reads stop when it reaches now.
        self._throttled_until_s = -inf

    def detect_missing_objects(self, *, force: bool = False) -> None:
        """List the bucket if a listing is due, and warn about objects that have disappeared.

        This also requests snapshots to replace lost restore points, and saves the listing for the other
        tasks.
        """
        interval_s = min(_MAX_LISTING_AGE_S, len(self._sizes) / _LISTED_PER_S)
        if not force and not self.is_full and self._clock() < self._listed_at_s + interval_s:
            return
        sizes = self.list_and_check_restore_points()
        if self._find_missing_objects(sizes):
            # A listing can miss segments while another process merges them, so confirm with a second listing.
            sizes = self.list_and_check_restore_points()
        if vanished := self._find_missing_objects(sizes):
            more = f", and so are {len(vanished) - 1:,} more" if len(vanished) > 1 else ""
            self._metrics.losses.inc()
            self._warn(
                f"{self._bucket.url}: the object {vanished[0]} is missing{more}, so some restore points may "
                "be lost. Make sure that no other program or lifecycle rule deletes objects there"
            )
        self._sizes = sizes
        self._listed_at_s = self._clock()
        self._is_pruned = False
        self._corrupt_objects &= frozenset(sizes)
        # New objects are due for scrubbing immediately.
        self._scrub_due_at_s = {name: self._scrub_due_at_s.get(name, self._listed_at_s) for name in sizes}

    def list_and_check_restore_points(self) -> dict[str, int]:
        """Request a new snapshot for each cluster whose latest restore point is lost.

        Returns the bucket's listing, as object sizes by name.
        """
        # NB: Read each restore point's log index (None if there is none) before listing, so that the listing
        # includes every object that the restore point depends on.
        restore_points = {
            cluster_id: (copier, copier.restorable_index)
            for cluster_id, copier in self._get_copiers().items()
            if copier
        }

        def find_broken_chains(sizes: dict[str, int]) -> list[tuple[ClusterCopier, BackupChain]]:
            chains = self._build_intact_chains(sizes)
            broken = []
            for cluster_id, (copier, index) in restore_points.items():
                if index is None:
                    continue
                empty_chain = BackupChain(home_id="", cluster_id=cluster_id)
                chain = chains.get(cluster_id, empty_chain)
                if chain.plan_restore(index) is None:
                    broken.append((copier, chain))
            return broken

        sizes = self._list_objects()
        if find_broken_chains(sizes):
            # A listing can miss segments while another process merges them, so confirm with a second listing.
            sizes = self._list_objects()
            for copier, chain in find_broken_chains(sizes):
                self._metrics.losses.inc()
                copier.request_new_snapshot(chain)
        return sizes

    def prune_and_merge(self) -> None:
        """Delete expired objects and merge small segments, at most once per listing."""
        if self._is_pruned:
            return
        is_full = self.is_full
        self.is_full = False
        self._is_pruned = True
        for cluster_id in group_into_chains(self._sizes):
            # Don't use the more aggressive pruning for a full bucket during a snapshot upload, because
            # objects that the snapshot needs look unused until it is complete.
            copier = self._get_copiers().get(cluster_id)
            self._delete_expired(cluster_id, is_full=is_full and not (copier and copier.is_taking_snapshot))
        self._retention.save()
        for chain in self._build_intact_chains(self._sizes).values():
            for error in compaction.merge_segments(self._bucket, chain, self._capped_now_ms(chain)):
                self._record_corruption(error.name)

    def scrub_objects(self) -> None:
        """Read back a rate-limited batch of objects to detect corruption.

        Each object is read soon after it is written, and then periodically.
        """
        now_s = self._clock()
        # Unused read capacity accumulates for at most one interval.
        self._throttled_until_s = max(self._throttled_until_s, now_s - MAINTENANCE_INTERVAL_S)
        reread_interval_s = (
            len(self._sizes) / _REREAD_OBJECTS_PER_S + sum(self._sizes.values()) / _REREAD_BYTES_PER_S
        )
        due = [name for name, due_s in self._scrub_due_at_s.items() if due_s <= now_s and name in self._sizes]
        # Read the most overdue objects first. On a tie, prefer snapshots, and then newer objects.
        due.sort(
            key=lambda name: (-self._scrub_due_at_s[name], not name.endswith(".log"), name), reverse=True
        )
        for name in due[:_READS_PER_ROUND]:
            if self._throttled_until_s >= now_s:
                break
            self._scrub_due_at_s[name] = now_s + reread_interval_s
            self._throttled_until_s += self._sizes[name] / _READ_BYTES_PER_S
            self._verify_object(name)

    def _list_objects(self) -> dict[str, int]:
        """Return the sizes of all segments and chunks by name. Also refreshes the retention policy."""
        sizes = self._bucket.list_object_sizes()
        self._retention.refresh(sizes)
        return {name: size for name, size in sizes.items() if is_backup_object(name)}

    def _verify_object(self, name: str) -> bool:
        """Read an object, record any corruption, and return whether the object is intact."""
        try:
            self._bucket.read(name)
        except UnreadableObjectError as error:
            # A missing object may have been merged. The next listing will show whether it is lost.
            if not error.is_missing:
                self._record_corruption(name)
            return False
        self._corrupt_objects -= {name}
        self._metrics.read_back_bytes.inc(self._sizes[name])
        return True

    def _record_corruption(self, name: str) -> None:
        if name not in self._corrupt_objects:
            self._corrupt_objects |= {name}
            self._metrics.losses.inc()
            self._warn(
                f"{self._bucket.url}: the object {name} is corrupt, so some restore points may be lost. "
                "Check the disk or the server that stores it"
            )
            self.list_and_check_restore_points()

    def _delete_expired(self, cluster_id: str, *, is_full: bool) -> None:
        """Delete a cluster's expired objects.

        Before any snapshot is deleted, the oldest retained snapshot is read back. If it is unreadable, the
        expired objects are recomputed without it.
        """
        listed_chain = group_into_chains(self._sizes)[cluster_id]
        unreadable: set[str] = set()
        while True:
            chain = compaction.exclude_corrupt(listed_chain, self._corrupt_objects | unreadable)
            expired = self._find_expired(chain, is_full=is_full)
            # A snapshot is retained unless its final chunk has expired.
            retained = [
                snapshot for snapshot in chain.snapshots if chain.chunk_names(snapshot)[-1] not in expired
            ]
            if not retained or retained == chain.snapshots:
                break
            bad_chunk = next(
                (name for name in chain.chunk_names(retained[0]) if not self._verify_object(name)), None
            )
            if bad_chunk is None:
                break
            unreadable.add(bad_chunk)
        # ``chain`` excludes corrupt segments, so they would never expire. Delete those that precede an
        # expired segment.
        last_expired = max(
            (segment for segment in chain.segments if chain.segment_name(segment) in expired), default=None
        )
        earlier_names = (
            chain.segment_name(segment)
            for segment in listed_chain.segments
            if last_expired and segment < last_expired
        )
        expired |= dict.fromkeys(name for name in earlier_names if name in self._corrupt_objects)
        self._sizes = {name: size for name, size in self._sizes.items() if name not in expired}
        self._bucket.delete(list(expired))

    def _find_expired(self, chain: BackupChain, *, is_full: bool) -> dict[str, None]:
        """Return the names of expired objects in deletion order, using a dict as an ordered set."""
        retain_ms = self._retention.duration_ms
        if retain_ms is None:
            return {}
        # A full bucket stalls the backup, so use the uncapped time. Otherwise, no more objects would expire.
        now_ms = int(time.time() * 1000) if is_full else self._capped_now_ms(chain)
        is_active = chain.cluster_id in self._get_copiers()
        return dict.fromkeys(
            compaction.find_expired_objects(
                chain, now_ms - retain_ms, now_ms, is_active=is_active, is_full=is_full
            )
        )

    def _capped_now_ms(self, chain: BackupChain) -> int:
        """Return the current Unix time for calculating the age of a chain's objects.

        For a cluster that is still backed up, the time is capped at the end of its newest segment, so that
        neither a wrong clock nor a stalled backup causes objects to expire.
        """
        now_ms = int(time.time() * 1000)
        if chain.cluster_id not in self._get_copiers():
            return now_ms
        return min(now_ms, chain.newest_segment.until_ms if chain.newest_segment else 0)

    def _find_missing_objects(self, sizes: dict[str, int]) -> list[str]:
        """Return the objects that disappeared since the last listing without being merged or expiring."""
        gone = self._sizes.keys() - sizes.keys()
        if not gone:
            return []
        chains = group_into_chains(sizes)
        missing = []
        # ``combined_chain`` has the objects of both listings, and ``current_chain`` only the current ones.
        for cluster_id, combined_chain in group_into_chains(self._sizes | sizes).items():
            current_chain = chains.get(cluster_id, BackupChain(combined_chain.home_id, cluster_id))
            needed = [
                name for snapshot in combined_chain.snapshots for name in combined_chain.chunk_names(snapshot)
            ]
            # A segment that is gone isn't needed if other segments cover its entries, as they do after a
            # merge.
            needed += [
                name
                for segment in combined_chain.segments
                if (name := combined_chain.segment_name(segment)) in gone
                and current_chain.find_covering_segments(segment.after_index, segment.last_index) is None
            ]
            # Another process may have deleted expired objects, possibly under the more aggressive full-bucket
            # rules.
            expired = self._find_expired(
                compaction.exclude_corrupt(combined_chain, self._corrupt_objects), is_full=True
            )
            missing += [name for name in needed if name in gone and name not in expired]
        return [name for name in missing if name not in self._corrupt_objects]

    def _build_intact_chains(self, sizes: dict[str, int]) -> dict[str, BackupChain]:
        return {
            cluster_id: compaction.exclude_corrupt(chain, self._corrupt_objects)
            for cluster_id, chain in group_into_chains(sizes).items()
        }
