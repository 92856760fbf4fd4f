"""``StoreKeyHistory``: lookups in the history of single keys, which may have moved between Raft groups."""

from collections.abc import Sequence
from typing import NamedTuple

from raftkv.api.http.request import Request
from raftkv.api.sharding.history import gather_key_changes
from raftkv.archive.records import ChangeRecord
from raftkv.database.history.merging import merge_change_records
from raftkv.database.history.reading import KeyChanges, KeyChangesQuery
from raftkv.features.queues.stories.story_reader import LATEST, LastChange
from raftkv.protocol.ring import shard_of_key
from raftkv.state_machine.store.row import Item, unpack_item

# The number of a key's changes that one query asks each group for.
_CHANGES_PER_QUERY = 200


class _KeyPage(NamedTuple):
    """A key's changes in all groups up to some revision, newest first, and its current row."""

    records: list[ChangeRecord]
    current_row: bytes | None
    gap_revision: int
    # Whether the groups have older changes.
    has_more: bool

    def covers(self, revision: int) -> bool:
        """Return whether the page has the key's last change up to ``revision``, if there is one."""
        if not self.records or revision > self.records[0].revision:
            return False
        return not self.has_more or revision >= self.records[-1].revision


class StoreKeyHistory:
    """The ``KeyHistory`` of the whole store, for one request. Raises as ``gather_key_changes`` does."""

    def __init__(self, request: Request) -> None:
        self._request = request
        # A job's keys are looked up repeatedly.
        self._latest_page_by_key: dict[bytes, _KeyPage] = {}
        # Where the history began when those pages were read.
        self._since_ms = 0
        # Whether the keys so far have their entire history.
        self.is_complete = True

    async def find_last_change(self, key: bytes, until_revision: int) -> LastChange:
        page = self._latest_page_by_key.get(key)
        if page is None or not page.covers(until_revision):
            page = await self._query(key, until_revision)
        record = next((record for record in page.records if record.revision <= until_revision), None)
        return LastChange(record, page.gap_revision)

    async def find_item(self, key: bytes, revision: int) -> Item | None:
        page = self._latest_page_by_key.get(key)
        # An item is stored with the key's next change.
        if page is None or not (page.covers(revision) and page.covers(revision + 1)):
            page = await self._query(key, LATEST)
        later_records = [record for record in page.records if record.revision > revision]
        row = later_records[-1].old if later_records else page.current_row
        item = None if row is None else unpack_item(row)
        return item if item is not None and item.mod_revision <= revision else None

    async def _query(self, key: bytes, until_revision: int) -> _KeyPage:
        query = KeyChangesQuery(key, None if until_revision == LATEST else until_revision, _CHANGES_PER_QUERY)
        groups = await gather_key_changes(self._request, query)
        records, has_more = merge_change_records(groups)
        gap_revision, since_ms = _find_missing_changes(key, groups, records)
        if gap_revision or since_ms:
            self.is_complete = False
        if since_ms != self._since_ms:
            # The other pages may have changes that have expired since.
            self._latest_page_by_key.clear()
            self._since_ms = since_ms
        current_row = next((group.current_row for group in groups if group.current_row is not None), None)
        page = _KeyPage(records, current_row, gap_revision, has_more)
        self._latest_page_by_key[key] = page
        return page


def _find_missing_changes(
    key: bytes, groups: Sequence[KeyChanges], records: Sequence[ChangeRecord]
) -> tuple[int, int]:
    """Return the revision and the time up to which the key's changes may be missing. Either may be 0."""
    shard = shard_of_key(key)
    owner = next(group for group in groups if not group.served_shard_flags or group.served_shard_flags[shard])
    gap_revision = _get_gap_revision(owner)
    if not owner.arrival_revision:
        return gap_revision, owner.complete_since_ms

    # Other groups had the key at most until it arrived, whatever they have lost since.
    since_ms = max(group.complete_since_ms for group in groups)
    earlier_gaps = [_get_gap_revision(group) for group in groups]
    # Before that time, one group may have lost the changes that follow another group's.
    earlier_gaps += [record.revision for record in records if record.wall_ms < since_ms]
    return max(gap_revision, min(owner.arrival_revision, max(earlier_gaps))), since_ms


def _get_gap_revision(group: KeyChanges) -> int:
    return 0 if group.gap is None else group.gap.until_revision
