"""Who has changed keys, and why: the history's versions, with the messages of ``raftkv sync``.

A message is an ordinary key. Its name is the prefix that was synced, and its content type marks it. It
explains the changes below it that were made in the same transaction.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from itertools import dropwhile, islice, takewhile
from typing import Any

from raftkv import Client, Difference, GetRange, Item, KeyVersion, Txn
from raftkv.client.encoding import encode_field, encode_key
from raftkv.errors import CrossShard, PermissionDenied

SYNC_MESSAGE_TYPE = "text/x-sync-message"

_PAGE_VERSIONS = 100

# A revision alone doesn't identify a transaction, because each group of a sharded store counts its own.
_TransactionId = tuple[int, datetime | None]


def is_sync_message(item: Item | None) -> bool:
    return item is not None and item.content_type == SYNC_MESSAGE_TYPE


def is_in_one_shard(client: Client, prefix: bytes) -> bool:
    """Return whether a transaction can cover the prefix. That is always so in a store without shards."""
    try:
        client.commit(Txn(then=(GetRange(prefix, limit=1, keys_only=True),)))
    except CrossShard:
        return False
    return True


@dataclass(frozen=True)
class AnnotatedChange:
    """A version of a key, with the message of its transaction, or None if that had none."""

    key: str
    version: KeyVersion
    message: bytes | None

    @property
    def document(self) -> dict[str, Any]:
        message = {"message": None} if self.message is None else encode_field("message", self.message)
        return {**encode_field("key", encode_key(self.key)), **self.version.document, **message}


class ChangeHistoryReader:
    """Reads changes, the newest first. It needs a request for each key, and one for each folder above it."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._messages: dict[str, dict[_TransactionId, bytes]] = {}

    def annotate_version(self, key: str, version: KeyVersion) -> AnnotatedChange:
        """Return the version with its message."""
        folders = [key[: at + 1] for at, character in enumerate(key) if character == "/"]
        found = (self._load_sync_messages(each).get(_get_transaction_id(version)) for each in folders)
        return AnnotatedChange(key, version, next((each for each in found if each is not None), None))

    def list_for_prefix(self, prefix: bytes, limit: int) -> list[AnnotatedChange]:
        """Return the last ``limit`` changes of the keys that begin with ``prefix``."""
        latest = {each.key: each.revision for each in self._client.history.deleted(prefix)}

        # NB: a listing without values has no revisions either.
        latest |= {each.key: each.mod_revision for each in self._client.scan(prefix)}
        by_revision = is_in_one_shard(self._client, prefix)

        def order(change: tuple[str, KeyVersion]) -> tuple[float, int, str]:
            key, version = change
            time_s = 0 if by_revision or version.time is None else version.time.timestamp()
            return -time_s, -version.revision, key

        found: list[tuple[str, KeyVersion]] = []
        messages: list[tuple[str, KeyVersion]] = []
        for key in sorted(latest, key=lambda key: (-latest[key], key)):
            if by_revision and len(found) == limit and latest[key] < found[-1][1].revision:
                break
            for version in islice(self._iter_versions(key), limit):
                (messages if is_sync_message(version.item) else found).append((key, version))
            found = sorted(found, key=order)[:limit]

        # A message is only a change of its own if it was written alone.
        shown = {_get_transaction_id(version) for _, version in found}
        found += [(key, version) for key, version in messages if _get_transaction_id(version) not in shown]
        return [self.annotate_version(*each) for each in sorted(found, key=order)[:limit]]

    def list_for_diff(self, difference: Difference, limit: int, *, until_now: bool) -> list[AnnotatedChange]:
        """Return the last ``limit`` changes that have led to a difference, which must have its items."""
        before = difference.before
        after = difference.after
        if difference.change == "unknown":
            return []
        first = before.mod_revision + 1 if before else after.create_revision if after else 0
        versions = takewhile(lambda each: each.revision >= first, self._iter_versions(difference.key))
        if after is not None:
            found = list(islice(dropwhile(lambda each: each.revision > after.mod_revision, versions), limit))
        elif until_now:
            found = list(islice(dropwhile(lambda each: each.item is not None, versions), limit))
        else:
            # Only the first deletion is certainly before the second moment.
            found = [each for each in versions if each.item is None][-1:]
        return [self.annotate_version(difference.key, each) for each in found]

    def _iter_versions(self, key: str) -> Iterator[KeyVersion]:
        cursor = None
        while True:
            page = self._client.history.versions(key, limit=_PAGE_VERSIONS, cursor=cursor)
            yield from page.versions
            if (cursor := page.cursor) is None:
                return

    def _load_sync_messages(self, folder: str) -> dict[_TransactionId, bytes]:
        if folder not in self._messages:
            found = self._messages[folder] = {}

            # A user may be allowed to read a key, but not the folders above it.
            with suppress(PermissionDenied):
                for each in self._iter_versions(folder):
                    if each.item is not None and is_sync_message(each.item):
                        found[_get_transaction_id(each)] = each.item.value
        return self._messages[folder]


def _get_transaction_id(version: KeyVersion) -> _TransactionId:
    return version.revision, version.time
