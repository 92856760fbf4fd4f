"""Looks after the objects of a continuous backup: finds missing and damaged ones, and deletes old ones.

A listing shows what is missing, and reading shows what is damaged. If the newest moment of a cluster needs
such an object, the cluster's copier is notified and takes a new snapshot (decision 66).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from math import inf

from raftkv.backup.continuous import upkeep
from raftkv.backup.continuous.bucket import Bucket, Unusable
from raftkv.backup.continuous.catalog import Chain, chains_of, is_object
from raftkv.backup.continuous.copier import Copier
from raftkv.backup.continuous.metrics import Metrics
from raftkv.backup.continuous.retention import RetentionPolicy

ROUND_S = 5.0
"""How often to call ``check``, ``tidy`` and ``read_back``."""

_MAX_LISTING_AGE_S = 60.0

# The interval between listings is a second for each 50 objects, so a small backup is listed more often.
_LISTED_PER_S = 50

_READ_BYTES_PER_S = 1 << 20
_READS_PER_ROUND = 25
_REREAD_BYTES_PER_S = 100 << 10


class Keeper:
    """Checks the objects in a bucket, merges small ones, and deletes expired ones.

    All methods raise ``BackupError``. Only ``check_newest`` may be called from a second thread.
    """

    def __init__(
        self,
        bucket: Bucket,
        copiers: Callable[[], Mapping[str, Copier | None]],
        metrics: Metrics,
        *,
        retention: RetentionPolicy,
        warn: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """``copiers`` returns the copier of each of the store's clusters by id: None until it has started."""
        self.is_full = False
        """Set this when the bucket has refused a write for lack of space."""
        self._bucket = bucket
        self._copiers = copiers
        self._metrics = metrics
        self._retention = retention
        self._warn = warn
        self._clock = clock
        self._sizes: dict[str, int] = {}
        self._listed_s = -inf
        self._is_tidy = True
        self._damaged = frozenset[str]()
        self._read_due_s: dict[str, float] = {}
        self._next_read_s = -inf

    def check(self, *, at_once: bool = False) -> None:
        """List the bucket if that is due, and report the objects that have vanished."""
        interval_s = min(_MAX_LISTING_AGE_S, len(self._sizes) / _LISTED_PER_S)
        if not at_once and not self.is_full and self._clock() < self._listed_s + interval_s:
            return
        sizes = self.check_newest()
        if self._vanished(sizes):
            sizes = self.check_newest()
        if vanished := self._vanished(sizes):
            more = f", and so are {len(vanished) - 1:,} more" if vanished[1:] else ""
            self._metrics.losses.inc()
            self._warn(
                f"{self._bucket.url}: the object {vanished[0]} is missing{more}, so some moments may be "
                "lost. Make sure that no other program or lifecycle rule deletes objects there"
            )
        self._sizes, self._listed_s, self._is_tidy = sizes, self._clock(), False
        self._damaged &= frozenset(sizes)
        self._read_due_s = {name: self._read_due_s.get(name, self._listed_s) for name in sizes}

    def check_newest(self) -> dict[str, int]:
        """Restart each copier whose newest moment can't be restored. Returns the bucket's listing."""
        # NB: the indexes are noted first, so that the listing has all objects that they need.
        copiers = {key: (each, each.confirmed_index) for key, each in self._copiers().items() if each}

        def broken(sizes: dict[str, int]) -> list[tuple[Copier, Chain]]:
            chains = self._sound_chains(sizes)
            return [
                (copier, chain)
                for key, (copier, index) in copiers.items()
                if index is not None and (chain := chains.get(key, Chain("", key))).route(index) is None
            ]

        # A listing can miss segments while another process merges them, so a second listing must agree.
        if broken(sizes := self._list()):
            for copier, chain in broken(sizes := self._list()):
                self._metrics.losses.inc()
                copier.start_over(chain)
        return sizes

    def tidy(self) -> None:
        """After each listing, delete what has expired, and merge small segments."""
        if self._is_tidy:
            return
        is_full, self.is_full, self._is_tidy = self.is_full, False, True
        for cluster_id in chains_of(self._sizes):
            # A snapshot that is being stored needs objects that look useless until it is complete.
            copier = self._copiers().get(cluster_id)
            self._delete_expired(cluster_id, is_full=is_full and not (copier and copier.is_taking_snapshot))
        self._retention.save()
        for chain in self._sound_chains(self._sizes).values():
            for problem in upkeep.merge(self._bucket, chain, self._now_ms(chain)):
                self._note_damage(problem.name)

    def read_back(self) -> None:
        """Read a few objects to find damage. Each is read soon after it is written, and then periodically."""
        now_s = self._clock()
        self._next_read_s = max(self._next_read_s, now_s - ROUND_S)
        pause_s = len(self._sizes) + sum(self._sizes.values()) / _REREAD_BYTES_PER_S
        due = [name for name, due_s in self._read_due_s.items() if due_s <= now_s and name in self._sizes]
        # Among objects that are due since the same time, snapshots come first, and then the newest objects.
        due.sort(key=lambda name: (-self._read_due_s[name], not name.endswith(".log"), name), reverse=True)
        for name in due[:_READS_PER_ROUND]:
            if self._next_read_s >= now_s:
                break
            self._read_due_s[name] = now_s + pause_s
            self._next_read_s += self._sizes[name] / _READ_BYTES_PER_S
            self._is_readable(name)

    def _list(self) -> dict[str, int]:
        sizes = self._bucket.sizes()
        self._retention.refresh(sizes)
        return {name: size for name, size in sizes.items() if is_object(name)}

    def _is_readable(self, name: str) -> bool:
        try:
            self._bucket.read(name)
        except Unusable as error:
            # A missing object may have been merged. The next listing will show whether it is lost.
            if not error.is_missing:
                self._note_damage(name)
            return False
        self._damaged -= {name}
        self._metrics.read_back_bytes.inc(self._sizes[name])
        return True

    def _note_damage(self, name: str) -> None:
        if name not in self._damaged:
            self._damaged |= {name}
            self._metrics.losses.inc()
            self._warn(
                f"{self._bucket.url}: the object {name} is damaged, so some moments may be lost. Check the "
                "disk or the server that stores it"
            )
            self.check_newest()

    def _delete_expired(self, cluster_id: str, *, is_full: bool) -> None:
        """Delete a cluster's expired objects. Before a snapshot is deleted, its successor is read back."""
        listed = chains_of(self._sizes)[cluster_id]
        unreadable: set[str] = set()
        while True:
            chain = upkeep.without(listed, self._damaged | unreadable)
            expired = self._expired(chain, is_full=is_full)
            kept = [each for each in chain.snapshots if chain.piece_names(each)[-1] not in expired]
            if not kept or kept == chain.snapshots:
                break
            bad = next((name for name in chain.piece_names(kept[0]) if not self._is_readable(name)), None)
            if bad is None:
                break
            unreadable.add(bad)
        # A damaged segment is deleted as soon as a later segment expires.
        last = max((each for each in chain.segments if chain.segment_name(each) in expired), default=None)
        earlier = (chain.segment_name(each) for each in listed.segments if last and each < last)
        expired |= dict.fromkeys(name for name in earlier if name in self._damaged)
        self._sizes = {name: size for name, size in self._sizes.items() if name not in expired}
        self._bucket.delete(list(expired))

    def _expired(self, chain: Chain, *, is_full: bool) -> dict[str, None]:
        """Return the names of the expired objects as keys, in the order in which to delete them."""
        retain_ms = self._retention.duration_ms
        if retain_ms is None:
            return {}
        now_ms = int(time.time() * 1000) if is_full else self._now_ms(chain)
        is_followed = chain.cluster_id in self._copiers()
        return dict.fromkeys(
            upkeep.expired(chain, now_ms - retain_ms, now_ms, is_followed=is_followed, is_full=is_full)
        )

    def _now_ms(self, chain: Chain) -> int:
        """Return the time by which objects age. Neither a wrong clock nor a stalled backup ages them."""
        now_ms = int(time.time() * 1000)
        if chain.cluster_id not in self._copiers():
            return now_ms
        return min(now_ms, chain.newest.until_ms if chain.newest else 0)

    def _vanished(self, sizes: dict[str, int]) -> list[str]:
        """Return the objects of the last listing that are gone, but were neither merged nor have expired."""
        gone = self._sizes.keys() - sizes.keys()
        if not gone:
            return []
        chains = chains_of(sizes)
        found = []
        for cluster_id, former in chains_of(self._sizes | sizes).items():
            chain = chains.get(cluster_id, Chain(former.home_id, cluster_id))
            needed = [name for each in former.snapshots for name in former.piece_names(each)]
            needed += [
                name
                for each in former.segments
                if (name := former.segment_name(each)) in gone and chain.cover(each.after, each.last) is None
            ]
            # A second process may have deleted expired objects, even by the stricter rules for a full bucket.
            expired = self._expired(upkeep.without(former, self._damaged), is_full=True)
            found += [name for name in needed if name in gone and name not in expired]
        return [name for name in found if name not in self._damaged]

    def _sound_chains(self, sizes: dict[str, int]) -> dict[str, Chain]:
        return {key: upkeep.without(chain, self._damaged) for key, chain in chains_of(sizes).items()}
