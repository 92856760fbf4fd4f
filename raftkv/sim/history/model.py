"""A reference model of the store's history, against which the members' responses are checked.

The model retains every version of every key, in the order in which the versions were first applied by any
node. It shares no code with the archive, the file in which a member stores its history. A member may always
respond that it lacks the requested history. Any other response must be correct, must agree with all earlier
responses about the same point in time, and must not contain a purged (deliberately erased) version.

More than one response can be correct. Suppose that a change from "red" to "blue" is proposed at 100 ms and
applied at 120 ms. A read as of 90 ms must return "red", and a read as of 130 ms "blue". A read as of 110 ms
may return either, but all later reads of that ``QueriedPointInTime`` must then return the same.

Every ``_ms`` value is an instant in the simulator's virtual time. The model never uses a node's wall clock or
a log entry's timestamp.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import chain, pairwise
from math import inf
from typing import NamedTuple

from raftkv.consensus.types import InvariantViolation
from raftkv.sim.world.world import SimWorld

# The workload's values are unique in this many leading bytes. The rest is padding with dots.
_UNIQUE_PREFIX_BYTES = 12


class ObservedVersion(NamedTuple):
    """A version of a key as returned by a member. A key that didn't exist is represented by None instead."""

    revision: int
    value: bytes

    def __repr__(self) -> str:
        unique_prefix = self.value[:_UNIQUE_PREFIX_BYTES].decode(errors="backslashreplace").rstrip(".")
        return f"{unique_prefix}@{self.revision}"


class ObservedWatchEvent(NamedTuple):
    """A change as reported by a watch."""

    revision: int
    old: ObservedVersion | None
    new: ObservedVersion | None


@dataclass(slots=True, eq=False)
class KeyVersionRecord:
    """A version of a key. ``value`` is None for a deletion, and before the key's first change."""

    revision: int = 0
    value: bytes | None = None
    # The user who made the change, or "" if there was none.
    user: str = ""
    is_leased: bool = False

    # Whether the version came from restoring a backup.
    is_restored: bool = False

    # When a node proposed the batch of commands that created the version.
    proposed_at_ms: float = -inf

    # When the version was first applied by any node.
    applied_at_ms: float = -inf
    # Orders versions across clusters, whose revision numbers aren't comparable.
    global_order: int = 0
    # The version that replaced this one, if any.
    successor: KeyVersionRecord | None = None

    # When a purge of the version was acknowledged, or ``inf`` if it wasn't purged.
    purged_at_ms: float = inf

    # The version's timestamp according to the first member that reported it.
    reported_time: str | None = None

    @property
    def revision_and_value(self) -> ObservedVersion | None:
        return None if self.value is None else ObservedVersion(self.revision, self.value)

    @property
    def replaced_at_ms(self) -> float:
        """The time at which the next version replaced this one, or ``inf`` for the current version."""
        return inf if self.successor is None else self.successor.applied_at_ms


@dataclass(slots=True, eq=False)
class QueriedPointInTime:
    """A point in time in the store's history. Its exact instant may be uncertain."""

    # The point as it is written in a request: a revision, a timestamp, or a token from an earlier response.
    text: str
    # Returns whether a version may have been the current one at this point in time.
    may_be_current: Callable[[KeyVersionRecord], bool]

    # The earliest virtual time that ``text`` may refer to.
    at_ms: float

    # The version of each key that members have reported for this point in time.
    observed_versions: dict[bytes, ObservedVersion | None] = field(default_factory=dict)

    @property
    def is_revision(self) -> bool:
        return self.text.isdigit()


@dataclass(slots=True, eq=False)
class PendingRollback:
    """A rollback that hasn't reported success, and may therefore still write.

    It resets keys to their values at ``target``, unless they have changed since the user previewed it.
    """

    includes_key: Callable[[bytes], bool]
    target: QueriedPointInTime
    preview_point: QueriedPointInTime
    requested_at_ms: float


class HistoryModel:
    """All versions of all keys, and the checks of the members' responses against them.

    The checks raise ``InvariantViolation``. In their arguments, ``member`` is the name of the responding
    member, and ``requested_at_ms`` is the time at which the request was sent.
    """

    def __init__(self, world: SimWorld) -> None:
        self._world = world

        # The versions of each key, oldest first. Index 0 is a placeholder that precedes the first write.
        self.versions_by_key: dict[bytes, list[KeyVersionRecord]] = {}
        self.pending_rollbacks: list[PendingRollback] = []

        # The ``global_order`` and the (cluster id, revision) of the latest recorded version.
        self._last_global_order = 0
        self._last_cluster_revision = ("", 0)

    # -- recording -------------------------------------------------------------------------------------------

    def record_version(self, key: bytes, cluster_id: str, version: KeyVersionRecord) -> None:
        """Record that a cluster has changed a key.

        A change without a user comes from a restore, from the end of a lease, or from a rollback. Unless the
        version is restored or the key had a lease, a pending rollback must explain it.
        """
        previous = self.get_or_create_versions(key)[-1]
        must_be_rollback = not version.user and not version.is_restored and not previous.is_leased
        if must_be_rollback:
            self._check_rollback_write(key, previous, version)
        if self._last_cluster_revision != (cluster_id, version.revision):
            self._last_global_order += 1
        self._last_cluster_revision = cluster_id, version.revision
        version.applied_at_ms = self._world.now_ms
        version.global_order = self._last_global_order
        previous.successor = version
        self.versions_by_key[key].append(version)

    def record_purge(self, key: bytes, requested_at_ms: float) -> None:
        """Record that a purge of ``key``, sent at ``requested_at_ms``, was acknowledged."""
        for version in self.get_or_create_versions(key):
            if version.replaced_at_ms < requested_at_ms and version.value is not None:
                version.purged_at_ms = min(version.purged_at_ms, self._world.now_ms)

    def get_or_create_versions(self, key: bytes) -> list[KeyVersionRecord]:
        """Return the versions of ``key``, oldest first. For a new key, create the placeholder."""
        if key not in self.versions_by_key:
            self.versions_by_key[key] = [KeyVersionRecord()]
        return self.versions_by_key[key]

    # -- points in time --------------------------------------------------------------------------------------

    def make_point_during_request(
        self, text: str, requested_at_ms: float, responded_at_ms: float = inf
    ) -> QueriedPointInTime:
        """Return the point in time for "now", which is any instant between the request and its response."""

        def may_be_current(version: KeyVersionRecord) -> bool:
            return version.applied_at_ms <= responded_at_ms and version.replaced_at_ms >= requested_at_ms

        return QueriedPointInTime(text, may_be_current, at_ms=requested_at_ms)

    def make_point_at_revision(self, version: KeyVersionRecord) -> QueriedPointInTime:
        """Return the point in time that the revision of ``version`` identifies."""

        def was_current(candidate: KeyVersionRecord) -> bool:
            was_written = candidate.global_order <= version.global_order
            was_replaced = (
                candidate.successor is not None and candidate.successor.global_order <= version.global_order
            )
            return was_written and not was_replaced

        return QueriedPointInTime(str(version.revision), was_current, version.applied_at_ms)

    def make_point_in_time_range(
        self, text: str, earliest_at_ms: float, latest_at_ms: float, responded_at_ms: float = inf
    ) -> QueriedPointInTime:
        """Return the point in time for a wall-clock time or an age, which lies within the given bounds.

        A change may be visible from the time it was proposed, and must be visible from the time it was
        applied.
        """

        def may_be_current(version: KeyVersionRecord) -> bool:
            return (
                version.proposed_at_ms <= latest_at_ms
                and version.applied_at_ms <= responded_at_ms
                and version.replaced_at_ms >= earliest_at_ms
            )

        return QueriedPointInTime(text, may_be_current, earliest_at_ms)

    def _find_possible_versions(self, point: QueriedPointInTime, key: bytes) -> list[KeyVersionRecord]:
        """Return the versions that may have been current at ``point`` and agree with the responses so far."""
        candidates = [
            version for version in self.get_or_create_versions(key) if point.may_be_current(version)
        ]
        if key not in point.observed_versions:
            return candidates
        return [
            version for version in candidates if version.revision_and_value == point.observed_versions[key]
        ]

    # -- checks of reads -------------------------------------------------------------------------------------

    def check_observed_version(
        self,
        member: str,
        point: QueriedPointInTime,
        key: bytes,
        observed: ObservedVersion | None,
        requested_at_ms: float,
    ) -> None:
        """Check the version of ``key`` that a member has reported for ``point``."""
        first_observed = point.observed_versions.setdefault(key, observed)
        if first_observed != observed:
            raise InvariantViolation(
                f"history: {member} has {observed} for {key!r} at {point.text}, others {first_observed}"
            )
        if not (possible := self._find_possible_versions(point, key)):
            expected = [
                version.revision_and_value
                for version in self.get_or_create_versions(key)
                if point.may_be_current(version)
            ]
            raise InvariantViolation(
                f"history: {member} has {observed} for {key!r} at {point.text}, not {expected}"
            )
        # A purge doesn't reach backups, so a restore can bring a version back, with its old revision.
        restored = [
            version
            for version in self.get_or_create_versions(key)
            if version.is_restored and version.revision_and_value == observed
        ]
        _check_not_purged(member, key, [*possible, *restored], requested_at_ms)

    def check_key_omitted_from_diff(
        self, member: str, points: Sequence[QueriedPointInTime], key: bytes
    ) -> None:
        """Check that ``key``, which a diff omits, may have had the same value at both ``points``."""
        before, after = (self._find_possible_versions(point, key) for point in points)
        if _distinct_values(before).isdisjoint(_distinct_values(after)):
            candidates = [
                [version.revision_and_value for version in versions] for versions in (before, after)
            ]
            raise InvariantViolation(
                f"history: {member} finds no change of {key!r} since {points[0].text}: {candidates}"
            )

    def check_listed_versions(
        self,
        member: str,
        key: bytes,
        listed: Sequence[KeyVersionRecord],
        requested_at_ms: float,
        *,
        complete_after_ms: float,
    ) -> None:
        """Check the versions that a member has ``listed``, newest first.

        The response claims that no version proposed after ``complete_after_ms`` is missing.
        """
        versions = self.get_or_create_versions(key)
        matched = [
            self._check_and_record_listed_version(member, key, reported, requested_at_ms)
            for reported in listed
        ]
        if any(version.is_restored for version in versions):
            # After a restore, the key's versions no longer form a single sequence.
            return
        starts_with_current = _starts_with_current_version(matched, versions, requested_at_ms)
        is_valid_sequence = all(_is_valid_predecessor(old, new) for new, old in pairwise(matched))
        required_versions = [
            version
            for version in versions
            if complete_after_ms < version.proposed_at_ms and version.applied_at_ms < requested_at_ms
        ]
        is_complete = all(version in matched for version in required_versions)
        if not (starts_with_current and is_valid_sequence and is_complete):
            listed_revisions = [version.revision for version in listed]
            all_revisions = [version.revision for version in reversed(versions[1:])]
            raise InvariantViolation(
                f"history: {member} lists {listed_revisions} for {key!r}, of {all_revisions}"
            )

    def check_diff_versions(
        self,
        member: str,
        key: bytes,
        listed: Sequence[KeyVersionRecord],
        ends: tuple[ObservedVersion | None, ObservedVersion | None],
        requested_at_ms: float,
    ) -> None:
        """Check that the versions that a diff has ``listed``, newest first, lead from one end to the other.

        The first end is None if the key was absent, or if the list is truncated.
        """
        versions = self.get_or_create_versions(key)
        matched = [
            self._check_and_record_listed_version(member, key, reported, requested_at_ms)
            for reported in listed
        ]
        if any(version.is_restored for version in versions):
            return
        before, after = ends
        if not (
            matched
            and matched[0].revision_and_value == after
            and all(_is_valid_predecessor(old, new) for new, old in pairwise(matched))
            and (
                before is None
                or any(old.revision_and_value == before and old.successor is matched[-1] for old in versions)
            )
        ):
            revisions = [version.revision for version in listed]
            raise InvariantViolation(
                f"history: {member} lists {revisions} for {key!r}, from {before} to {after}"
            )

    def _check_and_record_listed_version(
        self, member: str, key: bytes, reported: KeyVersionRecord, requested_at_ms: float
    ) -> KeyVersionRecord:
        """Check one ``reported`` version, and return the model's version with the same revision and value.

        The first reported timestamp of each version is recorded, and later responses must agree with it.
        """
        _placeholder, *written_versions = self.get_or_create_versions(key)
        candidates = [
            version
            for version in written_versions
            if (version.revision, version.value) == (reported.revision, reported.value)
        ]
        if not candidates:
            raise InvariantViolation(
                f"history: {member} lists {reported.revision_and_value}, which was never a version of {key!r}"
            )
        _check_not_purged(member, key, candidates, requested_at_ms)
        version = candidates[0]
        version.reported_time = version.reported_time or reported.reported_time
        has_same_time_and_user = (
            reported.reported_time == version.reported_time and reported.user == version.user
        )
        # A version whose change is no longer in the history is listed without a time and a user.
        if reported.reported_time is not None and not has_same_time_and_user:
            raise InvariantViolation(
                f"history: {member} has revision {reported.revision} by {reported.user!r} "
                f"at {reported.reported_time}, others by {version.user!r} at {version.reported_time}"
            )
        return version

    def check_watch_events(
        self,
        member: str,
        key: bytes,
        first_version: KeyVersionRecord,
        events: Sequence[ObservedWatchEvent],
        requested_at_ms: float,
    ) -> None:
        """Check that a watch from ``first_version`` got each change once and in order, until it ended."""
        versions = self.get_or_create_versions(key)
        start = versions.index(first_version)
        # Pair each expected version with its predecessor, as (old, new).
        pairs = list(pairwise(versions[start - 1 : start + len(events)]))
        expected = [
            ObservedWatchEvent(new.revision, old.revision_and_value, new.revision_and_value)
            for old, new in pairs
        ]
        if list(events) != expected:
            raise InvariantViolation(f"history: a watch of {key!r} at {member} gets {events}, not {expected}")
        for version in chain(*pairs):
            _check_not_purged(member, key, [version], requested_at_ms)

    def check_listed_deletion(
        self, member: str, key: bytes, deletion_revision: int | None, requested_at_ms: float
    ) -> None:
        """Check what a list of deleted keys says about ``key``.

        ``deletion_revision`` is None if the list is complete and omits the key.
        """
        versions = self.get_or_create_versions(key)
        current_since_request = [version for version in versions if version.replaced_at_ms >= requested_at_ms]
        placeholder = versions[0]
        valid_revisions: list[int | None] = []
        for version in current_since_request:
            is_deletion = version.value is None and version is not placeholder
            # The list omits a key that exists, or that was never written.
            valid_revisions.append(version.revision if is_deletion else None)
        if deletion_revision not in valid_revisions and not any(version.is_restored for version in versions):
            raise InvariantViolation(
                f"history: {member} says that {key!r} was deleted at {deletion_revision}: {valid_revisions}"
            )

    def check_purged_values_erased(self, member: str, archive_data: bytes) -> None:
        """Check that the archive file of a member that has caught up contains no purged value."""
        if purged_value := self.find_purged_value(archive_data):
            raise InvariantViolation(f"history: the archive of {member} has {purged_value}, purged")

    def find_purged_value(self, data: bytes) -> str | None:
        """Describe a purged value that occurs in ``data``. A value that was written again is exempt."""
        for key, versions in self.versions_by_key.items():
            unpurged_values = _distinct_values(version for version in versions if version.purged_at_ms == inf)
            for version in versions:
                if (
                    version.value is not None
                    and version.value not in unpurged_values
                    and version.value[:_UNIQUE_PREFIX_BYTES] in data
                ):
                    return f"{version.revision_and_value} of {key!r}"
        return None

    # -- checks of rollbacks ---------------------------------------------------------------------------------

    def _check_rollback_write(self, key: bytes, previous: KeyVersionRecord, new: KeyVersionRecord) -> None:
        """Check that a pending rollback explains the change from ``previous`` to ``new``.

        A rollback may write only the value that the key had at its target, and may replace only the value
        that the key had at its preview.
        """
        for rollback in self.pending_rollbacks:
            unpurged_targets = [
                version
                for version in self._find_possible_versions(rollback.target, key)
                if version.purged_at_ms >= rollback.requested_at_ms
            ]
            previewed_versions = self._find_possible_versions(rollback.preview_point, key)
            is_unchanged = previous.value in _distinct_values(previewed_versions)
            if (
                rollback.includes_key(key)
                and new.value in _distinct_values(unpurged_targets)
                and is_unchanged
            ):
                return
        raise InvariantViolation(
            f"history: a rollback wrongly changes {key!r} from {previous.revision_and_value} to "
            f"{new.revision_and_value}"
        )

    def finish_and_check_rollback(
        self, member: str, rollback: PendingRollback, skipped: Collection[bytes]
    ) -> None:
        """Check a rollback that has reported success.

        Each key that wasn't skipped must have had its old value at some time since the preview.
        """
        self.pending_rollbacks.remove(rollback)
        for key, versions in self.versions_by_key.items():
            if rollback.includes_key(key) and key not in skipped:
                since_preview = [
                    version for version in versions if version.replaced_at_ms >= rollback.preview_point.at_ms
                ]
                targets = self._find_possible_versions(rollback.target, key)
                if _distinct_values(targets).isdisjoint(_distinct_values(since_preview)):
                    raise InvariantViolation(
                        f"history: {member} reports a rollback to {rollback.target.text}, but {key!r} is "
                        f"{versions[-1].revision_and_value}, not "
                        f"{[target.revision_and_value for target in targets]}"
                    )


def _starts_with_current_version(
    listed: Sequence[KeyVersionRecord], all_versions: Sequence[KeyVersionRecord], requested_at_ms: float
) -> bool:
    """Return whether ``listed`` starts with a state that the key had at some time during the request."""
    current_since_request = [version for version in all_versions if version.replaced_at_ms >= requested_at_ms]
    if listed and listed[0].value is not None:
        return listed[0] in current_since_request
    # The list is empty or starts with a deletion, so it claims that the key doesn't exist.
    return any(version.value is None for version in current_since_request)


def _is_valid_predecessor(old: KeyVersionRecord, new: KeyVersionRecord) -> bool:
    """Return whether ``new`` directly replaced ``old``, or ``old`` is any earlier deletion.

    A member links each change to the previous one by the value that it replaced. All deletions look alike in
    that respect, so the member may not notice missing versions between two deletions.
    """
    is_earlier_deletion = old.value is None and old.global_order < new.global_order
    return old.successor is new or is_earlier_deletion


def _distinct_values(versions: Iterable[KeyVersionRecord]) -> set[bytes | None]:
    return {version.value for version in versions}


def _check_not_purged(
    member: str, key: bytes, versions: Sequence[KeyVersionRecord], requested_at_ms: float
) -> None:
    """Fail if all ``versions`` that a response may refer to were purged before the request was sent."""
    if all(version.purged_at_ms < requested_at_ms for version in versions):
        raise InvariantViolation(
            f"history: {member} serves {versions[0].revision_and_value} of {key!r}, which was purged"
        )
