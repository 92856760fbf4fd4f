"""Finds the changes from which ``story.py`` derives a job's story, by walking back from the job's end.

Every lookup names one key of that job, so the cost doesn't depend on other jobs. An outcome follows partly
from absent changes: without its claim, a job that is done would look cancelled. So a lookup says up to which
revision changes may be missing, and nothing is concluded about such a revision.
"""

from contextlib import suppress
from typing import NamedTuple, Protocol

from raftkv.archive.records import ChangeRecord
from raftkv.features.queues.failures import FailureRecord
from raftkv.features.queues.keys import JobKey, QueueKeyLayout
from raftkv.features.queues.stories.story import (
    PastClaim,
    ReconstructedStory,
    Removal,
    Stay,
    derive_attempts,
    derive_outcome,
)
from raftkv.features.queues.view import decode_worker_name
from raftkv.protocol.queues import JobOutcome
from raftkv.state_machine.commands.operations import CLAIM_SUFFIX
from raftkv.state_machine.store.row import MAX_REVISION, Item, unpack_item

# A story has at most this many of a job's latest attempts.
MAX_STORY_ATTEMPTS = 25

# Before an attempt, a job may have one stay while it is delayed, and another once it is promoted.
_MAX_STAYS = 2 * MAX_STORY_ATTEMPTS + 1

# No further story is started after this many lookups. A job that succeeds at once takes about ten.
_MAX_LOOKUPS = 1_000

# As a revision in a lookup, this means now.
LATEST = MAX_REVISION


class LastChange(NamedTuple):
    """A key's last change up to some revision, or None if the history has none."""

    record: ChangeRecord | None
    # The key's changes up to this revision may be missing. 0 if none is known to be.
    gap_revision: int


class KeyHistory(Protocol):
    """The lookups that a story needs. Records have wall-clock times."""

    async def find_last_change(self, key: bytes, until_revision: int) -> LastChange: ...

    async def find_item(self, key: bytes, revision: int) -> Item | None:
        """Return the key's item at ``revision``, or None if it was absent or isn't known."""


class _MissingChanges(Exception):
    """The history may lack a change that a lookup needs."""


class StoryReader:
    """Reads the stories of one queue's jobs, for one request. Raises the errors of its ``KeyHistory``."""

    def __init__(self, history: KeyHistory, keys: QueueKeyLayout, max_bytes: int) -> None:
        self._history = history
        self._keys = keys
        self._remaining_bytes = max_bytes
        self._remaining_lookups = _MAX_LOOKUPS
        self._worker_by_lease: dict[int, str] = {}

    @property
    def is_exhausted(self) -> bool:
        """Whether the request has read so much that it shouldn't start another story."""
        return self._remaining_lookups <= 0 or self._remaining_bytes <= 0

    async def read_stories(self, job_id: bytes, limit: int) -> list[ReconstructedStory]:
        """Return the stories of the latest jobs with this id that the history has, newest first."""
        index_key = self._keys.id_index_prefix + job_id
        stories = []
        # The revision at which the oldest job so far was enqueued, possibly in place of another.
        enqueued_revision = None
        until_revision = LATEST
        if (entry := await self._find_item(index_key, LATEST)) is not None:
            stories.append(await self._read_story(job_id, entry, end=None))
            enqueued_revision = until_revision = entry.create_revision
        while len(stories) < limit and not self.is_exhausted:
            change, gap_revision = await self._find_last_change(index_key, until_revision)
            if change is None or change.revision <= gap_revision:
                break
            if change.is_deletion or (change.revision == enqueued_revision and change.old is not None):
                stories.append(await self._read_ended_story(job_id, change))
            if change.old is None:
                until_revision = change.revision - 1
            else:
                enqueued_revision = until_revision = unpack_item(change.old).create_revision
        return stories

    async def read_story_ended_by(self, change: ChangeRecord) -> ReconstructedStory | None:
        """Return the story of the job that this change of the id index has ended, if it has ended one."""
        if not change.is_deletion:
            if change.old is None:
                return None
            # A replacement recreates the index. A retry, release or move overwrites it.
            entry = await self._find_item(change.key, change.revision)
            if entry is None or entry.create_revision != change.revision:
                return None
        return await self._read_ended_story(change.key.removeprefix(self._keys.id_index_prefix), change)

    async def _read_ended_story(self, job_id: bytes, end: ChangeRecord) -> ReconstructedStory:
        if end.old is None:
            # The index was purged.
            return ReconstructedStory(job_id, "unknown", ended_ms=end.wall_ms)
        return await self._read_story(job_id, unpack_item(end.old), end)

    async def _read_story(self, job_id: bytes, entry: Item, end: ChangeRecord | None) -> ReconstructedStory:
        """Read the story of the job whose last index ``entry`` was replaced by ``end``, or is current."""
        outcome: JobOutcome | None = None
        value = None
        if end is not None:
            try:
                removal = await self._read_removal(job_id, entry, end)
            except _MissingChanges:
                outcome = "unknown"
            else:
                outcome = derive_outcome(removal)
                if removal.job is not None and removal.job.old is not None:
                    value = unpack_item(removal.job.old).value
        stays = await self._read_stays(job_id, entry, end, outcome)
        enqueuing = await self._find_known_change(self._keys.id_index_prefix + job_id, entry.create_revision)
        story = ReconstructedStory(
            job_id,
            outcome,
            enqueued_ms=None if enqueuing is None else enqueuing.wall_ms,
            ended_ms=None if end is None else end.wall_ms,
            value=value,
            attempts=list(derive_attempts(stays, outcome)),
            has_all_attempts=_has_all_attempts(stays, entry),
        )
        self._remaining_bytes -= story.size_bytes
        return story

    async def _read_removal(self, job_id: bytes, entry: Item, end: ChangeRecord) -> Removal:
        job_key = self._keys.jobs_prefix + entry.value
        job = await self._find_change(job_key, end.revision)
        claim = await self._find_change(job_key + CLAIM_SUFFIX, end.revision)
        failure = await self._find_change(self._keys.dead_failure_prefix + job_id, end.revision)
        # A revision expires as a whole, and leaves no gap. That may have happened since ``end`` was found.
        if await self._find_change(end.key, end.revision) is None:
            raise _MissingChanges
        return Removal(end, job, claim, has_dead_letter=failure is not None and not failure.is_deletion)

    async def _read_stays(
        self, job_id: bytes, entry: Item, end: ChangeRecord | None, outcome: JobOutcome | None
    ) -> list[Stay]:
        """Return the job's latest stays, oldest first, as far as the limits and the history allow."""
        stays: list[Stay] = []
        claim_limit = MAX_STORY_ATTEMPTS
        failure_prefix = self._keys.dead_failure_prefix if outcome == "dead" else None
        while claim_limit and len(stays) < _MAX_STAYS:
            stay = await self._read_stay(job_id, entry, end, failure_prefix, claim_limit)
            if stay is None:
                break
            stays.append(stay)
            claim_limit -= len(stay.claims)
            if entry.version == 1 or stay.omitted_claim_count or stay.start is None or stay.start.old is None:
                break
            end = stay.start
            entry = unpack_item(stay.start.old)
            failure_prefix = self._keys.retry_failure_prefix
        return stays[::-1]

    async def _read_stay(
        self, job_id: bytes, entry: Item, end: ChangeRecord | None, failure_prefix: bytes | None, limit: int
    ) -> Stay | None:
        """Read a stay with up to ``limit`` claims. Return None if the number of its claims isn't known."""
        job_key = self._keys.jobs_prefix + entry.value
        start = await self._find_known_change(self._keys.id_index_prefix + job_id, entry.mod_revision)
        if end is None:
            until_revision = await self._find_last_revision_of_current_stay(job_id, entry)
        else:
            until_revision = end.revision
        claims, has_all_claims = await self._read_claims(
            job_key + CLAIM_SUFFIX, entry.mod_revision, until_revision, limit
        )
        omitted_count = 0
        if not (has_all_claims and start):
            # Each claim has incremented the version of the job's key.
            job = await self._find_item(job_key, until_revision if end is None else end.revision - 1)
            if job is None:
                return None
            omitted_count = max(0, job.version - 1 - len(claims))
        failure = None
        if claims and end is not None and failure_prefix is not None:
            record = await self._find_item(failure_prefix + job_id, end.revision)
            if record is not None and record.mod_revision == end.revision:
                failure = FailureRecord.parse(record.value)
        return Stay(JobKey.parse(entry.value), start, end, claims, omitted_count, failure)

    async def _find_last_revision_of_current_stay(self, job_id: bytes, entry: Item) -> int:
        """Return a revision up to which to read a stay that may end during this request.

        Otherwise, the claim of a job that has just been acknowledged would seem to have expired.
        """
        claim_key = self._keys.jobs_prefix + entry.value + CLAIM_SUFFIX
        # A held claim may be older than the history.
        if (claim := await self._find_item(claim_key, LATEST)) is not None:
            return claim.mod_revision
        change, gap_revision = await self._find_last_change(claim_key, LATEST)
        if change is None or change.revision < entry.mod_revision:
            return max(entry.mod_revision, gap_revision)
        index_change, _ = await self._find_last_change(self._keys.id_index_prefix + job_id, change.revision)
        if index_change is not None and index_change.revision > entry.mod_revision:
            return index_change.revision - 1
        return change.revision

    async def _read_claims(
        self, claim_key: bytes, after_revision: int, until_revision: int, limit: int
    ) -> tuple[list[PastClaim], bool]:
        """Return the latest claims in a period, oldest first, and whether they are certainly all of them."""
        claims: list[PastClaim] = []
        while len(claims) < limit:
            change, gap_revision = await self._find_last_change(claim_key, until_revision)
            if change is not None and change.revision <= max(after_revision, gap_revision):
                change = None
            deletion = change if change is not None and change.is_deletion else None
            claim = None
            if deletion is not None and deletion.old is not None:
                claim = unpack_item(deletion.old)
            elif not claims:
                # Only the last claim can be held.
                claim = await self._find_item(claim_key, until_revision)
            if claim is None:
                return claims[::-1], change is None and gap_revision <= after_revision
            creation = await self._find_known_change(claim_key, claim.create_revision)
            worker = await self._find_worker(claim)
            claims.append(PastClaim(creation, deletion, worker, has_successor=claim.version > 1))
            until_revision = claim.create_revision - 1
        return claims[::-1], False

    async def _find_worker(self, claim: Item) -> str:
        if claim.lease not in self._worker_by_lease:
            name = await self._find_item(self._keys.worker_name_key(claim.lease), claim.create_revision)
            if name is None:
                return ""
            self._worker_by_lease[claim.lease] = decode_worker_name(name)
        return self._worker_by_lease[claim.lease]

    # -- lookups -------------------------------------------------------------------------------------------

    async def _find_change(self, key: bytes, revision: int) -> ChangeRecord | None:
        """Return the key's change at ``revision``, or None if it had none. Raises ``_MissingChanges``."""
        change, gap_revision = await self._find_last_change(key, revision)
        if revision <= gap_revision:
            raise _MissingChanges
        return change if change is not None and change.revision == revision else None

    async def _find_known_change(self, key: bytes, revision: int) -> ChangeRecord | None:
        """Return a change that has certainly happened, or None if the history lacks it or a later one."""
        with suppress(_MissingChanges):
            return await self._find_change(key, revision)
        return None

    async def _find_last_change(self, key: bytes, until_revision: int) -> LastChange:
        self._remaining_lookups -= 1
        return await self._history.find_last_change(key, until_revision)

    async def _find_item(self, key: bytes, revision: int) -> Item | None:
        self._remaining_lookups -= 1
        return await self._history.find_item(key, revision)


def _has_all_attempts(stays: list[Stay], entry: Item) -> bool:
    """Return whether ``stays`` reach back to the enqueuing of the job whose last index entry is ``entry``."""
    return len(stays) == entry.version and not stays[0].omitted_claim_count
