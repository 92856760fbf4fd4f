"""Lists a queue's finished jobs, by scanning this node's archive backwards for changes of the id index."""

from typing import NamedTuple

from raftkv.archive import queries
from raftkv.archive.archive import Archive
from raftkv.archive.file import ArchiveFile
from raftkv.archive.records import ChangeId, ChangeRecord
from raftkv.database.history.reading import require_archive
from raftkv.database.reads import Reader
from raftkv.features.queues.executor import QueueExecutor
from raftkv.features.queues.stories.story import ReconstructedStory
from raftkv.features.queues.stories.story_reader import LastChange, StoryReader
from raftkv.features.recipes import prefix_range_end
from raftkv.state_machine.store.row import Item, unpack_item
from raftkv.state_machine.store.store import Store

# The number of index changes that one page examines. A job that succeeds at once has two.
_MAX_INDEX_CHANGES = 500


class FinishedJobsPage(NamedTuple):
    """Finished jobs, newest first."""

    stories: list[ReconstructedStory]
    # The next page's ``before``, or None on the last page.
    cursor: ChangeId | None
    # Jobs that finished before this Unix time may be missing from all pages. 0 if none are.
    complete_since_ms: int


class FinishedJobLister:
    """Lists the jobs that have finished since the queue's shard came to this group."""

    def __init__(self, executor: QueueExecutor) -> None:
        self._executor = executor

    async def list_page(
        self, reader: Reader, before: ChangeId | None, *, limit: int, max_bytes: int
    ) -> FinishedJobsPage:
        """Return a page, which may be empty due to the scan limit. It may exceed ``max_bytes`` by a job.

        Raises ``ShardMoved``, and the errors of ``Archive``, or ``RevisionCompacted`` if there is none.
        """
        store = await reader.open_store(self._executor.keys.prefix, self._executor.keys.end)
        archive = require_archive(self._executor.node_state.archive)
        arrival_revision = self._get_arrival_revision()
        newest = ChangeId(store.revision + 1, position=0)
        await archive.reader.prepare_lookups(reader.deadline)

        start = self._executor.keys.id_index_prefix
        end = prefix_range_end(start)
        gaps = archive.state.find_overlapping_gaps(start, end, after_revision=0)
        after_revision = max(
            arrival_revision, archive.state.current_span.after_revision, *(gap.until_revision for gap in gaps)
        )
        changes, cursor = await archive.reader.look_up(
            lambda file: queries.read_latest_changes(
                file, start, end, after_revision, min(before or newest, newest), limit=_MAX_INDEX_CHANGES
            )
        )
        story_reader = StoryReader(
            _LocalKeyHistory(archive, store, arrival_revision), self._executor.keys, max_bytes
        )
        stories = []
        for change in changes:
            if story := await story_reader.read_story_ended_by(_with_wall_time(archive, change)):
                stories.append(story)
            if len(stories) == limit or story_reader.is_exhausted:
                cursor = ChangeId(change.revision, change.position)
                break
        # The shard may have left meanwhile, and its keys with it.
        complete_since_ms = await self._find_complete_since_ms(archive, self._get_arrival_revision())
        return FinishedJobsPage(stories, cursor, complete_since_ms)

    def _get_arrival_revision(self) -> int:
        """Return the revision at which the queue's shard last came here, or 0. Raises ``ShardMoved``."""
        sharding = self._executor.node_state.sharding
        sharding.require_local_range(self._executor.keys.prefix, self._executor.keys.end)
        return sharding.get_arrival_revision(self._executor.keys.prefix)

    async def _find_complete_since_ms(self, archive: Archive, arrival_revision: int) -> int:
        start = self._executor.keys.id_index_prefix
        gaps = archive.state.find_overlapping_gaps(start, prefix_range_end(start), after_revision=0)
        history_times_ms = [gap.until_history_ms + 1 for gap in gaps]
        if arrival_revision > archive.state.current_span.after_revision:
            # The time of the move isn't stored, but no job can have finished before the next change.
            next_change_ms = await archive.reader.look_up(
                lambda file: queries.find_time_of_next_change(file, arrival_revision)
            )
            history_times_ms.append(next_change_ms or archive.timeline.last_entry_history_ms)
        return max([archive.reader.history_start_ms, *map(archive.timeline.to_wall_ms, history_times_ms)])


class _LocalKeyHistory:
    """The ``KeyHistory`` of this node's archive, after the revision at which the keys' shard arrived."""

    def __init__(self, archive: Archive, store: Store, arrival_revision: int) -> None:
        self._archive = archive
        self._store = store
        self._arrival_revision = arrival_revision

    async def find_last_change(self, key: bytes, until_revision: int) -> LastChange:
        def read(file: ArchiveFile) -> tuple[list[ChangeRecord], int]:
            records = queries.read_key_history(file, key, until_revision + 1, limit=1)
            gap = queries.find_key_gap(file, key)
            gap_revision = 0 if gap is None else gap.until_revision
            return records, max(gap_revision, file.state.current_span.after_revision, self._arrival_revision)

        records, gap_revision = await self._archive.reader.look_up(read)
        return LastChange(_with_wall_time(self._archive, records[0]) if records else None, gap_revision)

    async def find_item(self, key: bytes, revision: int) -> Item | None:
        item = self._store.get(key)
        if item is not None and item.mod_revision <= revision:
            return item
        change = await self._archive.reader.look_up(
            lambda file: queries.find_next_change(file, key, revision)
        )
        if change is None:
            last_change, _ = await self.find_last_change(key, revision)
            if item is None and (last_change is None or last_change.is_deletion):
                return None
            # The key has changed since the last flush.
            await self._archive.flush_unless_stalled()
            change = await self._archive.reader.look_up(
                lambda file: queries.find_next_change(file, key, revision)
            )
        if change is None or change.old is None:
            return None
        item = unpack_item(change.old)
        return item if item.mod_revision <= revision else None


def _with_wall_time(archive: Archive, change: ChangeRecord) -> ChangeRecord:
    return change._replace(wall_ms=archive.timeline.to_wall_ms(change.wall_ms))
