"""Keys and values, transactions and batches: methods of ``AsyncClient``.

All methods accept a ``timeout``, which replaces the client's, and raise ``raftkv.errors.RaftkvError``, whose
``outcome`` says whether a write may have been applied.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Unpack

from raftkv.base.durations import Duration, seconds
from raftkv.client import requests
from raftkv.client.encoding import Data, Key, data_bytes, key_bytes
from raftkv.client.errors import read_error
from raftkv.client.http.caller import Calls
from raftkv.client.operations import Increment, Operation, Txn, TxnParts, checked
from raftkv.client.requests import ReadOptions, Reply, json_bytes, json_request, query_of
from raftkv.client.results import (
    BatchResult,
    DeleteResult,
    IncrementResult,
    Item,
    Page,
    PutResult,
    ReadResult,
    TxnResult,
    read,
    read_batch,
    read_page,
    read_result,
    read_txn,
)
from raftkv.errors import BadRequest, KeyNotFound

_SCAN_ITEMS = 500  # a page


class KvCalls(Calls):
    async def get(
        self, key: Key, *, timeout: Duration | None = None, **freshness: Unpack[ReadOptions]
    ) -> Item | None:
        """The item with this key, or None.

        ``revision``: as it was at that revision. ``consistency``: ``linearizable`` (default), ``lease`` or
        ``stale``. For ``max_staleness`` and ``min_revision``, see docs/guide/consistency.md.

        Raises ``RevisionCompacted``, and ``TooStale`` or ``NotReached`` if no node is recent enough.
        """
        return (await self.read(key, timeout=timeout, **freshness)).item

    async def read(
        self, key: Key, *, timeout: Duration | None = None, **freshness: Unpack[ReadOptions]
    ) -> ReadResult:
        """Like ``get``, but also returns the node's revision and how stale the data may be."""
        request = requests.get(key, requests.freshness(**freshness))
        return _found(await self._caller.call(request._replace(absent_ok=True), timeout))

    async def poll(
        self, key: Key, *, since: int | None = None, wait: Duration = 30.0, timeout: Duration | None = None
    ) -> ReadResult | None:
        """Wait until the key is written or deleted after the revision ``since`` (None: after now). Returns
        None if that does not happen within ``wait``. To continue, pass the ``revision`` of the result as
        ``since``.

        ``timeout``: in addition to ``wait``. Changes between two calls may be missed; a watch gets them all.
        It also returns if a change can't be ruled out: after a compaction, or when the key's shard has moved.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds(wait)
        while True:
            # Without a revision, a change between two attempts would be missed. So first only ask for that.
            wait_s = 0.0 if since is None else max(0.0, deadline - loop.time())
            request = requests.get(key, query_of(since=since))._replace(wait_s=wait_s, polls=True)
            reply = await self._caller.call(request._replace(absent_ok=True), timeout)
            if reply.status != 304:
                return _found(reply)
            if loop.time() >= deadline:
                return None
            since = max(since or 0, read_result(reply.headers, None).revision)

    async def put(
        self,
        key: Key,
        value: Data,
        *,
        content_type: str | None = None,
        if_revision: int | None = None,
        if_absent: bool = False,
        ttl: Duration | None = None,
        lease: int | None = None,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> PutResult:
        """Set a key. With ``ttl``, it is deleted after that time; with ``lease``, when that lease ends.

        Raises ``ConditionFailed`` if ``if_revision`` or ``if_absent`` doesn't hold.
        """
        request = requests.put(
            key,
            data_bytes(value),
            content_type=content_type,
            if_revision=if_revision,
            if_absent=if_absent,
            ttl=ttl,
            lease=lease,
            idempotency_key=idempotency_key,
        )
        return read(PutResult, await self._json(request, timeout))

    async def delete(
        self,
        key: Key,
        *,
        if_revision: int | None = None,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> DeleteResult:
        """Delete a key. ``deleted`` is 0 if it didn't exist. Raises ``ConditionFailed``."""
        request = requests.delete(key, if_revision=if_revision, idempotency_key=idempotency_key)
        return read(DeleteResult, await self._json(request, timeout))

    async def delete_range(
        self,
        *,
        prefix: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> DeleteResult:
        """Delete the keys under ``prefix``, or from ``start`` to before ``end``, in one revision.
        ``limit``: delete at most this many; the result says whether there are ``more``.

        Raises ``TooCostly`` for more than about 1,300 keys, or 550 with leases or TTLs: use
        ``delete_prefix``.
        """
        if prefix is None and start is None and end is None:
            raise BadRequest("give either prefix, or start and end")
        keys = requests.key_range(prefix, start, end)
        request = requests.delete_range(keys, limit=limit, idempotency_key=idempotency_key)
        return read(DeleteResult, await self._json(request, timeout))

    async def delete_prefix(
        self,
        prefix: Key,
        *,
        on_page: Callable[[int], object] | None = None,
        timeout: Duration | None = None,
    ) -> DeleteResult:
        """Delete any number of keys under ``prefix``, in pages of up to 1,000.

        NB: this isn't atomic. Other clients see the keys disappear page by page, and if it fails, some are
        deleted; call it again to continue. ``on_page`` is called with the number of keys deleted by each
        page. ``timeout`` is for each page.
        """
        request = requests.delete_range(requests.key_range(prefix), limit=requests.DELETED_KEYS)
        deleted = 0
        while True:
            document = await self._json(request, timeout)
            deleted += int(document["deleted"])
            if on_page is not None:
                on_page(int(document["deleted"]))
            if not document.get("more"):
                return DeleteResult(deleted, int(document["revision"]))

    async def page(
        self,
        *,
        prefix: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        limit: int = 100,
        cursor: str | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        delimiter: Key | None = None,
        count: bool = False,
        timeout: Duration | None = None,
        **freshness: Unpack[ReadOptions],
    ) -> Page:
        """One page of keys, in order. ``cursor``: from the previous page of the same range. With a
        ``delimiter``, keys that contain it after the prefix are grouped, and only listed in ``prefixes``.
        """
        request = requests.page(
            requests.key_range(prefix, start, end),
            requests.freshness(**freshness),
            limit=limit,
            cursor=cursor,
            reverse=requests.flag(reverse),
            keys_only=requests.flag(keys_only),
            count=requests.flag(count),
            delimiter=None if delimiter is None else key_bytes(delimiter),
        )
        return read_page(await self._json(request, timeout))

    async def scan(
        self,
        prefix: Key | None = None,
        *,
        start: Key | None = None,
        end: Key | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        timeout: Duration | None = None,
        **freshness: Unpack[ReadOptions],
    ) -> AsyncIterator[Item]:
        """All items of a range, in key order and as of one revision; without arguments, all items. For
        ``freshness``, see ``get``. ``timeout`` is for each page.
        """
        cursor: str | None = None
        while True:
            page = await self.page(
                prefix=prefix,
                start=start,
                end=end,
                limit=_SCAN_ITEMS,
                cursor=cursor,
                reverse=reverse,
                keys_only=keys_only,
                timeout=timeout,
                **freshness,
            )
            for item in page.items:
                yield item
            cursor = page.cursor
            if cursor is None:
                return

    async def increment(
        self, key: Key, by: int = 1, *, idempotency_key: str | None = None, timeout: Duration | None = None
    ) -> IncrementResult:
        """Add to a decimal number. A missing key counts as 0."""
        txn = Txn(then=(Increment(key, by),))
        result = (await self.commit(txn, idempotency_key=idempotency_key, timeout=timeout)).results[0]
        assert isinstance(result, IncrementResult)
        return result

    def txn(self) -> TxnBuilder:
        """``client.txn().when(Value("k") == b"v").then(Put("k", b"w")).otherwise(Get("k")).commit()``"""
        return TxnBuilder(self)

    async def commit(
        self, txn: Txn | bytes, *, idempotency_key: str | None = None, timeout: Duration | None = None
    ) -> TxnResult:
        """Apply one branch of ``txn`` completely, in one revision, or nothing. ``txn`` may also be a JSON
        document in the format of the REST API.
        """
        body, about = (txn, None) if isinstance(txn, bytes) else (json_bytes(txn.fields()), txn.first_key)
        request = requests.operations("/v1/txn", body, idempotency_key=idempotency_key, about=about)
        return read_txn(await self._json(request, timeout))

    async def batch(
        self,
        operations: Iterable[Operation] | bytes,
        *,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> BatchResult:
        """Apply independent operations, in order, with one request. They may also be a JSON document in the
        format of the REST API.
        """
        if not isinstance(operations, bytes):
            operations = json_bytes({"ops": [each.document() for each in checked(operations)]})
        request = requests.operations("/v1/batch", operations, idempotency_key=idempotency_key)
        return read_batch(await self._json(request, timeout))

    async def compact(self, revision: int, *, timeout: Duration | None = None) -> int:
        """Forget the state before ``revision``. Returns the oldest revision that can still be read."""
        request = json_request("POST", "/v1/compact", {"revision": revision}, is_write=True)
        return int((await self._json(request, timeout))["compacted"])


class TxnBuilder(TxnParts):
    def __init__(self, calls: KvCalls) -> None:
        super().__init__()
        self.calls = calls

    async def commit(
        self, *, idempotency_key: str | None = None, timeout: Duration | None = None
    ) -> TxnResult:
        """See ``AsyncClient.commit``."""
        return await self.calls.commit(self.txn, idempotency_key=idempotency_key, timeout=timeout)


def _found(reply: Reply) -> ReadResult:
    """What the response to the read of a key says."""
    if reply.status != 404:
        return read_result(reply.headers, reply.json())
    error = read_error(reply)
    if not isinstance(error, KeyNotFound):
        raise error
    return read_result(reply.headers, None)
