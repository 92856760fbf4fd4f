"""Looks after the objects of a continuous backup: finds missing and damaged ones, and deletes old ones.

A listing shows what is missing, and reading shows what is damaged. If the newest moment of a cluster needs
such an object, the cluster's copier is notified and takes a new snapshot (decision 66).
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

# The interval between listings is a second for each 50 objects, so a small backup is listed more often.
_LISTED_PER_S = 50

_READ_BYTES_PER_S = 1 << 20
_READS_PER_ROUND = 25
_REREAD_BYTES_PER_S = 100 << 10


class BackupMaintenance:
    """Checks the objects in a bucket, merges small ones, and deletes expired ones.

    All methods raise ``BackupError``. Only ``check_latest_restore_points`` may be called from a second thread.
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
        """``copiers`` returns the copier of each of the store's clusters by id: None until it has started."""
        self.is_full = False
        """Set this when the bucket has refused a write for lack of space."""
        self._bucket = bucket
        self._get_copiers = copiers
        self._metrics = metrics
        self._retention = retention
        self._warn = warn
        self._clock = clock
        self._sizes: dict[str, int] = {}
        self._listed_s = -inf
        self._is_pruned = True
        self._corrupt_objects = frozenset[str]()
        self._read_due_s: dict[str, float] = {}
        self._next_read_s = -inf

    def detect_missing_objects(self, *, force: bool = False) -> None:
        """List the bucket if that is due, and report the objects that have vanished."""
        interval_s = min(_MAX_LISTING_AGE_S, len(self._sizes) / _LISTED_PER_S)
        if not force and not self.is_full and self._clock() < self._listed_s + interval_s:
            return
        sizes = self.check_latest_restore_points()
        if self._find_missing_objects(sizes):
            sizes = self.check_latest_restore_points()
        if vanished := self._find_missing_objects(sizes):
            more = f", and so are {len(vanished) - 1:,} more" if vanished[1:] else ""
            self._metrics.losses.inc()
            self._warn(
                f"{self._bucket.url}: the object {vanished[0]} is missing{more}, so some moments may be "
                "lost. Make sure that no other program or lifecycle rule deletes objects there"
            )
        self._sizes, self._listed_s, self._is_pruned = sizes, self._clock(), False
        self._corrupt_objects &= frozenset(sizes)
        self._read_due_s = {name: self._read_due_s.get(name, self._listed_s) for name in sizes}

    def check_latest_restore_points(self) -> dict[str, int]:
        """Restart each copier whose newest moment can't be restored. Returns the bucket's listing."""
        # NB: the indexes are noted first, so that the listing has all objects that they need.
        copiers = {key: (each, each.confirmed_index) for key, each in self._get_copiers().items() if each}

        def broken(sizes: dict[str, int]) -> list[tuple[ClusterCopier, BackupChain]]:
            chains = self._build_intact_chains(sizes)
            return [
                (copier, chain)
                for key, (copier, index) in copiers.items()
                if index is not None
                and (chain := chains.get(key, BackupChain("", key))).plan_restore(index) is None
            ]

        # A listing can miss segments while another process merges them, so a second listing must agree.
        if broken(sizes := self._list_objects()):
            for copier, chain in broken(sizes := self._list_objects()):
                self._metrics.losses.inc()
                copier.request_new_snapshot(chain)
        return sizes

    def prune_and_merge(self) -> None:
        """After each listing, delete what has expired, and merge small segments."""
        if self._is_pruned:
            return
        is_full, self.is_full, self._is_pruned = self.is_full, False, True
        for cluster_id in group_into_chains(self._sizes):
            # A snapshot that is being stored needs objects that look useless until it is complete.
            copier = self._get_copiers().get(cluster_id)
            self._delete_expired(cluster_id, is_full=is_full and not (copier and copier.is_taking_snapshot))
        self._retention.save()
        for chain in self._build_intact_chains(self._sizes).values():
            for problem in compaction.merge_segments(self._bucket, chain, self._now_ms(chain)):
                self._record_corruption(problem.name)

    def scrub_objects(self) -> None:
        """Read a few objects to find damage. Each is read soon after it is written, and then periodically."""
        now_s = self._clock()
        self._next_read_s = max(self._next_read_s, now_s - MAINTENANCE_INTERVAL_S)
        pause_s = len(self._sizes) + sum(self._sizes.values()) / _REREAD_BYTES_PER_S
        due = [name for name, due_s in self._read_due_s.items() if due_s <= now_s and name in self._sizes]
        # Among objects that are due since the same time, snapshots come first, and then the newest objects.
        due.sort(key=lambda name: (-self._read_due_s[name], not name.endswith(".log"), name), reverse=True)
        for name in due[:_READS_PER_ROUND]:
            if self._next_read_s >= now_s:
                break
            self._read_due_s[name] = now_s + pause_s
            self._next_read_s += self._sizes[name] / _READ_BYTES_PER_S
            self._verify_object(name)

    def _list_objects(self) -> dict[str, int]:
        sizes = self._bucket.list_object_sizes()
        self._retention.refresh(sizes)
        return {name: size for name, size in sizes.items() if is_backup_object(name)}

    def _verify_object(self, name: str) -> bool:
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
                f"{self._bucket.url}: the object {name} is damaged, so some moments may be lost. Check the "
                "disk or the server that stores it"
            )
            self.check_latest_restore_points()

    def _delete_expired(self, cluster_id: str, *, is_full: bool) -> None:
        """Delete a cluster's expired objects. Before a snapshot is deleted, its successor is read back."""
        listed = group_into_chains(self._sizes)[cluster_id]
        unreadable: set[str] = set()
        while True:
            chain = compaction.exclude_corrupt(listed, self._corrupt_objects | unreadable)
            expired = self._find_expired(chain, is_full=is_full)
            kept = [each for each in chain.snapshots if chain.chunk_names(each)[-1] not in expired]
            if not kept or kept == chain.snapshots:
                break
            bad = next((name for name in chain.chunk_names(kept[0]) if not self._verify_object(name)), None)
            if bad is None:
                break
            unreadable.add(bad)
        # A damaged segment is deleted as soon as a later segment expires.
        last = max((each for each in chain.segments if chain.segment_name(each) in expired), default=None)
        earlier = (chain.segment_name(each) for each in listed.segments if last and each < last)
        expired |= dict.fromkeys(name for name in earlier if name in self._corrupt_objects)
        self._sizes = {name: size for name, size in self._sizes.items() if name not in expired}
        self._bucket.delete(list(expired))

    def _find_expired(self, chain: BackupChain, *, is_full: bool) -> dict[str, None]:
        """Return the names of the expired objects as keys, in the order in which to delete them."""
        retain_ms = self._retention.duration_ms
        if retain_ms is None:
            return {}
        now_ms = int(time.time() * 1000) if is_full else self._now_ms(chain)
        is_followed = chain.cluster_id in self._get_copiers()
        return dict.fromkeys(
            compaction.find_expired_objects(
                chain, now_ms - retain_ms, now_ms, is_followed=is_followed, is_full=is_full
            )
        )

    def _now_ms(self, chain: BackupChain) -> int:
        """Return the time by which objects age. Neither a wrong clock nor a stalled backup ages them."""
        now_ms = int(time.time() * 1000)
        if chain.cluster_id not in self._get_copiers():
            return now_ms
        return min(now_ms, chain.newest_segment.until_ms if chain.newest_segment else 0)

    def _find_missing_objects(self, sizes: dict[str, int]) -> list[str]:
        """Return the objects of the last listing that are gone, but were neither merged nor have expired."""
        gone = self._sizes.keys() - sizes.keys()
        if not gone:
            return []
        chains = group_into_chains(sizes)
        found = []
        for cluster_id, former in group_into_chains(self._sizes | sizes).items():
            chain = chains.get(cluster_id, BackupChain(former.home_id, cluster_id))
            needed = [name for each in former.snapshots for name in former.chunk_names(each)]
            needed += [
                name
                for each in former.segments
                if (name := former.segment_name(each)) in gone
                and chain.find_covering_segments(each.after_index, each.last_index) is None
            ]
            # A second process may have deleted expired objects, even by the stricter rules for a full bucket.
            expired = self._find_expired(
                compaction.exclude_corrupt(former, self._corrupt_objects), is_full=True
            )
            found += [name for name in needed if name in gone and name not in expired]
        return [name for name in found if name not in self._corrupt_objects]

    def _build_intact_chains(self, sizes: dict[str, int]) -> dict[str, BackupChain]:
        return {
            key: compaction.exclude_corrupt(chain, self._corrupt_objects)
            for key, chain in group_into_chains(sizes).items()
        }
