"""Keys and values, transactions and batches: methods of ``AsyncClient``.

All methods accept a ``timeout``, which replaces the client's, and raise ``raftkv.errors.RaftkvError``, whose
``outcome`` says whether a write may have been applied.
"""

from __future__ import annotations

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
        """Read a key.

        Args:
            key: The key, as text or bytes.
            timeout: The time limit in seconds, for all attempts together. None means the client's.
            **freshness: ``revision``, ``consistency``, ``max_staleness`` and ``min_revision``, as described
                in ``ReadOptions``. By default, the read is linearizable.

        Returns:
            The key with its value and revisions, or None if it doesn't exist.

        Raises:
            RevisionCompacted: The requested ``revision`` is no longer kept.
            FutureRevision: The requested ``revision`` doesn't exist yet.
            TooStale: No node's data is as recent as ``max_staleness`` requires.
            NotReached: No node has reached ``min_revision`` in time.
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
        """
        return (await self.read(key, timeout=timeout, **freshness)).item

    async def read(
        self, key: Key, *, timeout: Duration | None = None, **freshness: Unpack[ReadOptions]
    ) -> ReadResult:
        """Read a key like ``get``, and also report which node responded and how recent its data is.

        Args:
            key: The key, as text or bytes.
            timeout: The time limit in seconds, for all attempts together. None means the client's.
            **freshness: ``revision``, ``consistency``, ``max_staleness`` and ``min_revision``, as described
                in ``ReadOptions``. By default, the read is linearizable.

        Returns:
            A result whose ``item`` is None if the key doesn't exist.

        Raises:
            RaftkvError: The read failed, for one of the reasons that ``get`` lists.
        """
        request = requests.get(key, requests.freshness(**freshness))
        return _found(await self._caller.call(request._replace(absent_ok=True), timeout))

    async def poll(
        self, key: Key, *, since: int | None = None, wait: Duration = 30.0, timeout: Duration | None = None
    ) -> ReadResult | None:
        """Wait until a key is written or deleted.

        Changes between two calls may be merged into one: use ``watch`` to see each of them. The call also
        returns if a change can't be ruled out, which happens after a compaction, and when the key's shard has
        moved.

        Args:
            key: The key, as text or bytes.
            since: Only changes after this revision count. To continue, pass the ``revision`` of the previous
                result. None means changes from now on.
            wait: How long to wait for a change, in seconds.
            timeout: How long to keep trying after ``wait`` is over, in seconds. None means the client's
                timeout.

        Returns:
            The key's state after the change, or None if it didn't change within ``wait``.

        Raises:
            RevisionCompacted: ``since`` is from before the cluster was restored or recovered.
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
        """
        runtime = self._caller.runtime
        deadline = runtime.time() + seconds(wait)
        while True:
            # Without a revision, a change between two attempts would be missed. So first only ask for that.
            wait_s = 0.0 if since is None else max(0.0, deadline - runtime.time())
            request = requests.get(key, query_of(since=since))._replace(wait_s=wait_s, polls=True)
            reply = await self._caller.call(request._replace(absent_ok=True), timeout)
            if reply.status != 304:
                return _found(reply)
            if runtime.time() >= deadline:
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
        """Set the value of a key. When the call returns, a majority of the nodes has the value on disk.

        Args:
            key: The key, as text or bytes. It can't be empty or begin with a NUL byte. By default, nodes
                accept up to 4 KiB.
            value: The value, as bytes, or as text that is stored in UTF-8. By default, nodes accept up to 1
                MiB.
            content_type: A media type of up to 256 characters, which is stored with the value.
            if_revision: Write only if this is the key's ``mod_revision``. 0 means that the key must not
                exist.
            if_absent: Write only if the key doesn't exist. It can't be combined with ``if_revision``.
            ttl: Delete the key after this time, in seconds. The minimum is 0.1.
            lease: Delete the key when the lease with this id ends. It can't be combined with ``ttl``. With
                neither, the key stays, even if it had a lease before.
            idempotency_key: Calls with the same key, of up to 256 ASCII characters, are applied only once
                within an hour. None means a key that only covers the retries of this call.
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            The revision of the write, the key's new version, and whether the key was created.

        Raises:
            ConditionFailed: ``if_revision`` or ``if_absent`` doesn't hold.
            NoSuchLease: The lease has ended, or never existed.
            TooLarge: The key or the value is larger than the node allows.
            QuotaExceeded: The store has reached its maximum size.
            DiskFull: Too few nodes have disk space left.
            RaftkvError: The call failed for another reason. Its ``outcome`` says whether it may have been
                applied.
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
        """Delete a key. It is not an error if the key doesn't exist.

        Args:
            key: The key, as text or bytes.
            if_revision: Delete the key only if this is its ``mod_revision``.
            idempotency_key: Calls with the same key, of up to 256 ASCII characters, are applied only once
                within an hour. None means a key that only covers the retries of this call.
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            A result whose ``deleted`` is 1, or 0 if the key didn't exist.

        Raises:
            ConditionFailed: ``if_revision`` doesn't hold.
            RaftkvError: The call failed for another reason. Its ``outcome`` says whether it may have been
                applied.
        """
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
        """Delete a range of keys atomically, in one revision.

        Args:
            prefix: Delete the keys that begin with it. "" means all keys.
            start: Instead of ``prefix``, the first key of the range. None means from the first key on.
            end: The key after the range, which is not deleted. None means up to the last key.
            limit: The maximum number of keys to delete, from the start of the range. None means all of them.
            idempotency_key: Calls with the same key, of up to 256 ASCII characters, are applied only once
                within an hour. None means a key that only covers the retries of this call.
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            The number of deleted keys, and whether the limit has left ``more`` of them.

        Raises:
            BadRequest: No range was given, or both a prefix and a start or end.
            TooCostly: The range is too large for one revision. By default, the limit is about 1,300 keys, or
                550 if they have leases or TTLs. Use ``delete_prefix`` instead.
            CrossShard: The store is sharded, and the keys may be in different shards.
            RaftkvError: The call failed for another reason. Its ``outcome`` says whether it may have been
                applied.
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
        """Delete any number of keys that begin with a prefix, in pages of up to 1,000.

        This is not atomic: other clients see the keys disappear page by page.

        Args:
            prefix: The prefix, as text or bytes. "" means all keys.
            on_page: A function that is called after each page, with the number of keys that it deleted.
            timeout: The time limit for each page, in seconds. None means the client's.

        Returns:
            The total number of deleted keys, and the revision of the last page.

        Raises:
            RaftkvError: A page failed. Earlier pages stay deleted, so repeat the call to continue.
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
        """Read one page of a range of keys, ordered by their bytes. To read all pages, use ``scan``.

        Args:
            prefix: Read the keys that begin with it. Without a prefix, start or end, all keys are read.
            start: Instead of ``prefix``, the first key of the range. None means from the first key on.
            end: The key after the range, which is not included. None means up to the last key.
            limit: The maximum number of keys, from 1 to 1,000, or 0 with ``count``. A page also ends when it
                has about 4 MiB.
            cursor: The ``cursor`` of the previous page of the same range. None means the first page.
            reverse: Whether to read the keys in descending order.
            keys_only: Whether to leave out the values.
            delimiter: Keys that contain it after the prefix are grouped like files in folders. Only the
                groups are returned, in ``prefixes``.
            count: Whether to also count the keys of the whole range.
            timeout: The time limit in seconds, for all attempts together. None means the client's.
            **freshness: ``revision``, ``consistency``, ``max_staleness`` and ``min_revision``, as described
                in ``ReadOptions``. By default, the read is linearizable.

        Returns:
            The page. Its ``cursor`` is None if it is the last one.

        Raises:
            BadRequest: The range, the limit or the cursor is invalid.
            RevisionCompacted: The revision of the first page is no longer kept. Start again without a cursor.
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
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
        """Iterate over a range of keys, ordered by their bytes, as they were at one revision.

        The keys are fetched in pages of 500 while you iterate.

        Args:
            prefix: Read the keys that begin with it. Without a prefix, start or end, all keys are read.
            start: Instead of ``prefix``, the first key of the range. None means from the first key on.
            end: The key after the range, which is not included. None means up to the last key.
            reverse: Whether to read the keys in descending order.
            keys_only: Whether to leave out the values.
            timeout: The time limit for each page, in seconds. None means the client's.
            **freshness: ``revision``, ``consistency``, ``max_staleness`` and ``min_revision``, as described
                in ``ReadOptions``. By default, the read is linearizable.

        Yields:
            Each key with its value and revisions.

        Raises:
            BadRequest: Both a prefix and a start or end were given.
            RevisionCompacted: The iteration took so long that its revision is no longer kept.
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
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
        """Add to a counter atomically. The value is stored as a decimal integer, such as ``b"42"``.

        Args:
            key: The key, as text or bytes. If it doesn't exist, it counts as 0. Otherwise it keeps its lease
                and its content type.
            by: The number to add, which may be negative.
            idempotency_key: Calls with the same key, of up to 256 ASCII characters, are applied only once
                within an hour. None means a key that only covers the retries of this call.
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            The new value, and the key's new version.

        Raises:
            NotANumber: The stored value isn't a decimal integer.
            NumberTooLarge: The sum doesn't fit into a signed integer of 64 bits.
            RaftkvError: The call failed for another reason. Its ``outcome`` says whether it may have been
                applied.
        """
        txn = Txn(then=(Increment(key, by),))
        result = (await self.commit(txn, idempotency_key=idempotency_key, timeout=timeout)).results[0]
        assert isinstance(result, IncrementResult)
        return result

    def txn(self) -> AsyncTxnBuilder:
        """Begin to build a transaction. Nothing is sent until you call ``commit`` on it.

        For example::

            builder = client.txn().when(Value("k") == b"old").then(Put("k", b"new")).otherwise(Get("k"))

        Returns:
            A builder for an empty transaction.
        """
        return AsyncTxnBuilder(self)

    async def commit(
        self, txn: Txn | bytes, *, idempotency_key: str | None = None, timeout: Duration | None = None
    ) -> TxnResult:
        """Apply a transaction: check its conditions, and apply one of its branches in one revision.

        If an operation fails, the whole transaction changes nothing.

        Args:
            txn: The transaction, or the JSON body of ``POST /v1/txn`` as bytes. By default, it can have 500
                conditions and operations, and a size of 1.5 MiB.
            idempotency_key: Calls with the same key, of up to 256 ASCII characters, are applied only once
                within an hour. None means a key that only covers the retries of this call.
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            Whether the conditions held, and the results of the branch that was applied. It is not an error if
            they didn't hold.

        Raises:
            TooLarge: The transaction, or what it reads, is larger than the node allows.
            TooCostly: It needs more work than the node allows, which is about 330 small puts by default.
            CrossShard: The store is sharded, and the keys are in different shards.
            ResultsNotKept: It was applied, but its results were lost with the first response.
            RaftkvError: An operation failed, for example with ``NoSuchLease``, or the whole call did. The
                ``outcome`` says whether the transaction may have been applied.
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
        """Apply many independent operations in order, with one request.

        A batch is not atomic. If an operation fails, the others are still applied.

        Args:
            operations: Up to 10,000 operations, or the JSON body of ``POST /v1/batch`` as bytes. By default,
                the request can have 1.5 MiB.
            idempotency_key: Calls with the same key, of up to 256 ASCII characters, are applied only once
                within an hour. None means a key that only covers the retries of this call.
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            One result for each operation. The result of a failed operation is its error, which is not raised.

        Raises:
            TooLarge: The batch, or what it reads, is larger than the node allows.
            ResultsNotKept: It was applied, but its results were lost with the first response.
            RaftkvError: The call failed for another reason. If its ``outcome`` is unknown, some or all of the
                operations may have been applied.
        """
        if not isinstance(operations, bytes):
            operations = json_bytes({"ops": [each.document() for each in checked(operations)]})
        request = requests.operations("/v1/batch", operations, idempotency_key=idempotency_key)
        return read_batch(await self._json(request, timeout))

    async def compact(self, revision: int, *, timeout: Duration | None = None) -> int:
        """Discard the history before a revision. Nodes also do this by themselves, after an hour by default.

        Args:
            revision: The oldest revision that remains readable.
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            The oldest revision that can be read now. It is higher if more was compacted before.

        Raises:
            FutureRevision: The revision doesn't exist yet.
            RaftkvError: The call failed for another reason. Its ``outcome`` says whether it may have been
                applied.
        """
        request = json_request("POST", "/v1/compact", {"revision": revision}, is_write=True)
        return int((await self._json(request, timeout))["compacted"])


class AsyncTxnBuilder(TxnParts):
    """A transaction that is being built. Get one from ``AsyncClient.txn``."""

    def __init__(self, calls: KvCalls) -> None:
        super().__init__()
        self.calls = calls

    async def commit(
        self, *, idempotency_key: str | None = None, timeout: Duration | None = None
    ) -> TxnResult:
        """Apply the transaction, as the client's ``commit`` does.

        Args:
            idempotency_key: Calls with the same key, of up to 256 ASCII characters, are applied only once
                within an hour. None means a key that only covers the retries of this call.
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            Whether the conditions held, and the results of the branch that was applied.

        Raises:
            RaftkvError: The transaction failed, for one of the reasons that the client's ``commit`` lists.
        """
        return await self.calls.commit(self.txn, idempotency_key=idempotency_key, timeout=timeout)


def _found(reply: Reply) -> ReadResult:
    """What the response to the read of a key says."""
    if reply.status != 404:
        return read_result(reply.headers, reply.json())
    error = read_error(reply)
    if not isinstance(error, KeyNotFound):
        raise error
    return read_result(reply.headers, None)
