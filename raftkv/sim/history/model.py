"""The true past of a simulated store, and what a member may answer about it.

The model keeps every version of every key for ever, in the order in which the first node applied it. It
shares no code with the archive. A member may always say that it doesn't know. Any other answer must be true,
must agree with all earlier answers about the same moment, and must not contain a purged version.

All times are the true, virtual ones. The model never looks at a wall clock or a stamp.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import chain, pairwise
from math import inf
from typing import NamedTuple

from raftkv.consensus.types import InvariantViolation
from raftkv.sim.world.world import SimWorld


class ObservedVersion(NamedTuple):
    """A version in an answer. A key that didn't exist is shown as None."""

    revision: int
    value: bytes

    def __repr__(self) -> str:
        return f"{self.value[:12].decode(errors='replace').rstrip('.')}@{self.revision}"


class ObservedWatchEvent(NamedTuple):
    """A change, as a watch shows it."""

    revision: int
    old: ObservedVersion | None
    new: ObservedVersion | None


@dataclass(slots=True, eq=False)
class ModelVersion:
    """A version of a key. ``value`` is None for a deletion, and before the key's first change."""

    revision: int = 0
    value: bytes | None = None
    user: str = ""
    is_leased: bool = False

    # A restored version was brought back by a restore from a backup.
    is_restored: bool = False

    # A node stamped the version's batch at this time.
    proposed_ms: float = -inf

    # The first node applied the version at this time.
    since_ms: float = -inf
    # This is the position of the version's revision among those of all clusters.
    order: int = 0
    next: ModelVersion | None = None

    # A purge of the version was acknowledged at this time.
    purged_ms: float = inf

    # This is the version's time as the first member has shown it.
    time: str | None = None

    @property
    def as_observed(self) -> ObservedVersion | None:
        return None if self.value is None else ObservedVersion(self.revision, self.value)

    @property
    def until_ms(self) -> float:
        return inf if self.next is None else self.next.since_ms


@dataclass(slots=True, eq=False)
class QueriedPointInTime:
    """A moment that requests name by ``text``. ``admits`` tells whether a version may have been current."""

    text: str
    admits: Callable[[ModelVersion], bool]

    # This is the earliest time that the moment may mean.
    at_ms: float

    # This is what members have answered about each key at this moment.
    observed_versions: dict[bytes, ObservedVersion | None] = field(default_factory=dict)


@dataclass(slots=True, eq=False)
class PendingRollback:
    """A rollback that may still write."""

    covers: Callable[[bytes], bool]
    target: QueriedPointInTime
    previewed: QueriedPointInTime
    started_ms: float


class HistoryModel:
    """All versions of all keys, with checks of the members' answers.

    The checks raise ``InvariantViolation``. Their argument ``name`` is the member that has answered.
    """

    def __init__(self, world: SimWorld) -> None:
        self._world = world

        # The versions of each key are ordered from the oldest to the newest.
        self.keys: dict[bytes, list[ModelVersion]] = {}
        self.rollbacks: list[PendingRollback] = []
        self._order = 0
        self._last_revision = ("", 0)

    # -- what happens ----------------------------------------------------------------------------------------

    def record_version(self, key: bytes, cluster_id: str, version: ModelVersion) -> None:
        """Records that a cluster has changed a key. Only rollbacks and leases do so without a user."""
        last = self.get_versions(key)[-1]
        if not (version.user or version.is_restored or last.is_leased):
            self._check_rollback_write(key, last, version)
        self._order += self._last_revision != (cluster_id, version.revision)
        self._last_revision = cluster_id, version.revision
        version.since_ms, version.order = self._world.now_ms, self._order
        last.next = version
        self.keys[key].append(version)

    def record_purge(self, key: bytes, asked_ms: float) -> None:
        """Records that a purge of ``key``, requested at ``asked_ms``, was acknowledged."""
        for version in self.get_versions(key):
            if version.until_ms < asked_ms and version.value is not None:
                version.purged_ms = min(version.purged_ms, self._world.now_ms)

    def get_versions(self, key: bytes) -> list[ModelVersion]:
        return self.keys.get(key) or self.keys.setdefault(key, [ModelVersion()])

    # -- moments ---------------------------------------------------------------------------------------------

    def resolve_now(self, text: str, asked_ms: float, answered_ms: float = inf) -> QueriedPointInTime:
        """Returns the moment that "now" means in a request."""
        return QueriedPointInTime(
            text, lambda each: each.since_ms <= answered_ms and each.until_ms >= asked_ms, asked_ms
        )

    def resolve_revision(self, version: ModelVersion) -> QueriedPointInTime:
        """Returns the moment that the revision of ``version`` names."""
        order = version.order
        return QueriedPointInTime(
            str(version.revision),
            lambda each: each.order <= order and (each.next is None or each.next.order > order),
            version.since_ms,
        )

    def resolve_time_range(
        self, text: str, earliest_ms: float, latest_ms: float, answered_ms: float = inf
    ) -> QueriedPointInTime:
        """Returns the moment that a time or an age names.

        A change may count once it is proposed, and must count once it is applied.
        """

        def admits(each: ModelVersion) -> bool:
            return (
                each.proposed_ms <= latest_ms
                and each.since_ms <= answered_ms
                and each.until_ms >= earliest_ms
            )

        return QueriedPointInTime(text, admits, earliest_ms)

    def _find_possible_versions(self, moment: QueriedPointInTime, key: bytes) -> list[ModelVersion]:
        found = [each for each in self.get_versions(key) if moment.admits(each)]
        return [
            each for each in found if each.as_observed == moment.observed_versions.get(key, each.as_observed)
        ]

    # -- checks of reads -------------------------------------------------------------------------------------

    def check_key(
        self,
        name: str,
        moment: QueriedPointInTime,
        key: bytes,
        shown: ObservedVersion | None,
        asked_ms: float,
    ) -> None:
        if (agreed := moment.observed_versions.setdefault(key, shown)) != shown:
            raise InvariantViolation(
                f"history: {name} has {shown} for {key!r} at {moment.text}, others {agreed}"
            )
        if not (possible := self._find_possible_versions(moment, key)):
            true = [each.as_observed for each in self.get_versions(key) if moment.admits(each)]
            raise InvariantViolation(f"history: {name} has {shown} for {key!r} at {moment.text}, not {true}")
        _check_not_purged(name, key, possible, asked_ms)

    def check_unchanged(self, name: str, moments: Sequence[QueriedPointInTime], key: bytes) -> None:
        """Checks that a key which a diff doesn't list may have had the same value at both moments."""
        before, after = (self._find_possible_versions(each, key) for each in moments)
        if not _collect_values(before) & _collect_values(after):
            shown = [[each.as_observed for each in some] for some in (before, after)]
            raise InvariantViolation(
                f"history: {name} finds no change of {key!r} since {moments[0].text}: {shown}"
            )

    def check_versions(
        self, name: str, key: bytes, listed: Sequence[ModelVersion], asked_ms: float, *, since_ms: float
    ) -> None:
        """Checks the versions that a member has ``listed``, newest first.

        The answer claims that no version after ``since_ms`` is missing.
        """
        true = self.get_versions(key)
        found = []
        for each in listed:
            same = [one for one in true[1:] if (one.revision, one.value) == (each.revision, each.value)]
            if not same:
                raise InvariantViolation(f"history: {name} lists {each.as_observed}, which {key!r} never was")
            _check_not_purged(name, key, same, asked_ms)
            found.append(version := same[0])
            version.time = version.time or each.time
            if each.time is not None and (each.time, each.user) != (version.time, version.user):
                raise InvariantViolation(
                    f"history: {name} has revision {each.revision} by {each.user!r} at {each.time}, others "
                    f"by {version.user!r} at {version.time}"
                )
        if any(each.is_restored for each in true):
            # After a restore, the key's versions no longer form a single sequence.
            return
        # Where versions are missing, a list may only go on with a deletion.
        present = [each for each in true if each.until_ms >= asked_ms]
        is_current = (
            found[0] in present if found and found[0].value is not None else None in _collect_values(present)
        )
        is_right = (
            is_current
            and all(
                old.next is new or (old.value is None and old.order < new.order)
                for new, old in pairwise(found)
            )
            and all(
                each in found for each in true if since_ms < each.proposed_ms and each.since_ms < asked_ms
            )
        )
        if not is_right:
            revisions = [[each.revision for each in some] for some in (listed, true[:0:-1])]
            raise InvariantViolation(f"history: {name} lists {revisions[0]} for {key!r}, of {revisions[1]}")

    def check_watch_events(
        self,
        name: str,
        key: bytes,
        first: ModelVersion,
        events: Sequence[ObservedWatchEvent],
        asked_ms: float,
    ) -> None:
        """Checks that a watch from ``first`` on gets each change once and in order, until it ends."""
        true = self.get_versions(key)
        at = true.index(first)
        pairs = list(pairwise(true[at - 1 : at + len(events)]))
        expected = [ObservedWatchEvent(new.revision, old.as_observed, new.as_observed) for old, new in pairs]
        if list(events) != expected:
            raise InvariantViolation(f"history: a watch of {key!r} at {name} gets {events}, not {expected}")
        for version in chain(*pairs):
            _check_not_purged(name, key, [version], asked_ms)

    def check_deleted(self, name: str, key: bytes, revision: int | None, asked_ms: float) -> None:
        """Checks a list of deleted keys.

        ``revision`` is that of the key's deletion in the list, or None if a complete list lacks the key.
        """
        true = self.get_versions(key)
        current = [each for each in true if each.until_ms >= asked_ms]
        deletions = [
            each.revision if each.value is None and each is not true[0] else None for each in current
        ]
        if revision not in deletions and not any(each.is_restored for each in true):
            raise InvariantViolation(
                f"history: {name} says that {key!r} was deleted at {revision}: {deletions}"
            )

    def check_erased(self, name: str, file: bytes) -> None:
        """Checks that the archive of a member that has caught up has no purged value.

        A value that was written again is exempt.
        """
        for key, versions in self.keys.items():
            kept = _collect_values(each for each in versions if each.purged_ms == inf)
            for each in versions:
                if each.value is not None and each.value not in kept and each.value[:12] in file:
                    raise InvariantViolation(
                        f"history: the archive of {name} has {each.as_observed} of {key!r}, purged"
                    )

    # -- checks of rollbacks ---------------------------------------------------------------------------------

    def _check_rollback_write(self, key: bytes, last: ModelVersion, new: ModelVersion) -> None:
        """Checks that a rollback writes only what the key was, and replaces only what its preview saw."""
        for each in self.rollbacks:
            targets = [
                one
                for one in self._find_possible_versions(each.target, key)
                if one.purged_ms >= each.started_ms
            ]
            is_unchanged = last.value in _collect_values(self._find_possible_versions(each.previewed, key))
            if each.covers(key) and new.value in _collect_values(targets) and is_unchanged:
                return
        raise InvariantViolation(
            f"history: a rollback wrongly changes {key!r} from {last.as_observed} to {new.as_observed}"
        )

    def check_rolled_back(self, name: str, rollback: PendingRollback, skipped: Collection[bytes]) -> None:
        """Checks a rollback that has reported success.

        Each key that wasn't skipped must have had its old value at some time since the preview.
        """
        self.rollbacks.remove(rollback)
        for key, versions in self.keys.items():
            if rollback.covers(key) and key not in skipped:
                since = [each for each in versions if each.until_ms >= rollback.previewed.at_ms]
                if not _collect_values(
                    targets := self._find_possible_versions(rollback.target, key)
                ) & _collect_values(since):
                    raise InvariantViolation(
                        f"history: {name} reports a rollback to {rollback.target.text}, but {key!r} is "
                        f"{versions[-1].as_observed}, not {[each.as_observed for each in targets]}"
                    )


def _collect_values(versions: Iterable[ModelVersion]) -> set[bytes | None]:
    return {each.value for each in versions}


def _check_not_purged(name: str, key: bytes, versions: Sequence[ModelVersion], asked_ms: float) -> None:
    if all(each.purged_ms < asked_ms for each in versions):
        raise InvariantViolation(
            f"history: {name} serves {versions[0].as_observed} of {key!r}, which was purged"
        )
