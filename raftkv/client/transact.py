"""The builder of ``txn``, and the optimistic transactions of ``transact`` and ``update``.

The logic of an optimistic transaction is a function of the application.
Writes are buffered, and committed on the condition that every key that was read still has the same
``mod_revision``. Each read checks the same condition for the earlier reads. So the function only ever sees
values that existed together, without a read of the history, which a compaction or a shard move could break.
"""

import inspect
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, Protocol

from raftkv.base.durations import Duration
from raftkv.client.encoding import Data, Key, decode_key, encode_key, encode_value, infer_content_type
from raftkv.client.errors import ResultsNotKept
from raftkv.client.http.executor import RequestExecutor
from raftkv.client.http.retries import parse_positive_timeout_s
from raftkv.client.many_keys import send_reads
from raftkv.client.operations import BaseTxnBuilder, Compare, Delete, Get, ModRevision, Put, Txn
from raftkv.client.requests import ReplicationLevel
from raftkv.client.results import Item, TxnResult
from raftkv.client.retry_state import compute_backoff_s
from raftkv.client.runtime.interface import Notifier
from raftkv.errors import KeyNotFound, Outcome, RaftkvError, TimedOut

_INITIAL_BACKOFF_S = 0.005
_MAX_BACKOFF_S = 1.0
# A request gets this long even near the deadline. Otherwise, contention would end in unknown outcomes.
_MIN_REQUEST_TIMEOUT_S = 1.0


class _Client(Protocol):
    """The part of ``AsyncClient`` that a transaction uses."""

    _executor: RequestExecutor

    async def get(self, key: Key, *, timeout: Duration | None = None) -> Item | None: ...

    async def commit(
        self,
        txn: Txn,
        *,
        replicated: ReplicationLevel = "majority",
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> TxnResult: ...


class _ConflictError(Exception):
    """Ends a run of the function early, because a key that it has read has changed."""


class _OverdueKeyError(_ConflictError):
    """A commit has failed, because a key whose TTL was to be kept is overdue."""


class _BufferedPut(NamedTuple):
    """A put, and what it takes over from the stored key, if there is one."""

    put: Put
    keeps_content_type: bool
    keeps_ttl: bool

    @property
    def needs_stored_item(self) -> bool:
        return self.keeps_content_type or self.keeps_ttl

    def resolve(self, stored: Item | None) -> Put:
        put = self.put
        if stored is not None and self.keeps_content_type and stored.content_type is not None:
            put = replace(put, content_type=stored.content_type)
        if stored is not None and self.keeps_ttl and stored.lease is not None:
            put = replace(put, keep_ttl=True)
        return put


class AsyncTransaction:
    """The reads and writes of one run of the function that was passed to ``AsyncClient.transact``.

    Only ``get`` is a coroutine. ``put`` and ``delete`` send nothing before the function has returned.
    """

    def __init__(self, client: _Client, get_request_timeout_s: Callable[[], float]) -> None:
        self._client = client
        self._get_request_timeout_s = get_request_timeout_s
        self._reads: dict[bytes, Item | None] = {}
        # None stands for a delete.
        self._writes: dict[bytes, _BufferedPut | None] = {}
        self._is_reading = False
        self._read_finished = Notifier(client._executor.runtime)
        self._has_conflict = False
        self._has_returned = False

    async def get(self, key: Key) -> Item | None:
        """Read a key. All reads see one revision, and this transaction's own writes.

        If a key that was read earlier has changed, an exception ends the function, which then runs again.

        Args:
            key: The key, as text or bytes.

        Returns:
            The item, or None if the key doesn't exist. After a ``put``, the revisions and the version are 0.

        Raises:
            CrossShard: The store is sharded, and the keys are in different shards.
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
        """
        self._require_running()
        key = encode_key(key)
        # Look at the writes first, because another task of the function may add one during the read.
        if key not in self._writes:
            await self._read([key])
            return self._reads[key]
        if (write := self._writes[key]) is None:
            return None
        if write.needs_stored_item:
            await self._read([key])
        stored = self._reads.get(key)
        put = write.resolve(stored)
        lease = stored.lease if stored is not None and put.keep_ttl else put.lease
        return Item(decode_key(key), encode_value(put.value), 0, 0, 0, lease, put.content_type)

    def put(
        self,
        key: Key,
        value: Data,
        *,
        content_type: str | None = None,
        ttl: Duration | None = None,
        lease: int | None = None,
        keep_ttl: bool = True,
    ) -> None:
        """Set the value of a key when the transaction commits.

        An existing key keeps its content type, and its TTL or lease. To find them, the key is read, unless
        the arguments replace both, or the transaction has deleted the key.

        Args:
            key: The key, as text or bytes.
            value: Bytes, text (stored as UTF-8), or a dict or list (stored as JSON).
            content_type: A new media type. If the key has none, a dict or list gets ``application/json``.
            ttl: A new TTL, in seconds.
            lease: Instead of ``ttl``, the id of a new lease.
            keep_ttl: Pass False, without ``ttl`` or ``lease``, to make the key permanent.
        """
        self._require_running()
        key = encode_key(key)
        keeps_content_type = content_type is None
        keeps_ttl = keep_ttl and ttl is None and lease is None
        put = Put(key, encode_value(value), infer_content_type(value, content_type), lease, ttl)
        if key in self._writes:
            # Keep what this transaction has given the key so far.
            earlier = self._writes[key] or _BufferedPut(
                Put(key, b""), keeps_content_type=False, keeps_ttl=False
            )
            if keeps_content_type and earlier.put.content_type is not None:
                put = replace(put, content_type=earlier.put.content_type)
            if keeps_ttl:
                put = replace(put, lease=earlier.put.lease, ttl=earlier.put.ttl)
            keeps_content_type &= earlier.keeps_content_type
            keeps_ttl &= earlier.keeps_ttl
        self._writes[key] = _BufferedPut(put, keeps_content_type, keeps_ttl)

    def delete(self, key: Key) -> None:
        """Delete a key when the transaction commits. It is not an error if the key doesn't exist.

        Args:
            key: The key, as text or bytes.
        """
        self._require_running()
        self._writes[encode_key(key)] = None

    def _require_running(self) -> None:
        if self._has_returned:
            raise RuntimeError(
                "the transaction has ended: use it only inside the function that it was passed to"
            )

    def _build_conditions(self) -> tuple[Compare, ...]:
        return tuple(
            ModRevision(key) == (item.mod_revision if item else 0) for key, item in self._reads.items()
        )

    async def _read(self, keys: Sequence[bytes]) -> None:
        """Add the keys to ``_reads``. Raises ``_ConflictError`` if an earlier read is outdated."""
        # Concurrent reads take turns, because each must check all earlier ones.
        await self._read_finished.wait_until(lambda: not self._is_reading)
        if self._has_conflict:
            raise _ConflictError
        if unread := [key for key in keys if key not in self._reads]:
            self._is_reading = True
            try:
                self._reads |= zip(unread, await self._fetch(unread), strict=True)
            finally:
                self._is_reading = False
                self._read_finished.notify()

    async def _fetch(self, keys: Sequence[bytes]) -> list[Item | None]:
        timeout_s = self._get_request_timeout_s()
        if not self._reads and len(keys) == 1:
            return [await self._client.get(keys[0], timeout=timeout_s)]
        txn = Txn(self._build_conditions(), tuple(map(Get, keys)))
        (result,) = await send_reads(self._client._executor, [txn], timeout_s, routing_key=keys[0])
        if isinstance(result, RaftkvError):
            raise result
        assert isinstance(result, TxnResult)
        if not result.succeeded:
            self._has_conflict = True
            raise _ConflictError
        return [item if isinstance(item, Item) else None for item in result.results]

    async def _run[T](self, function: Callable[[AsyncTransaction], Awaitable[T]]) -> T:
        """Run the function once, and commit. Raises ``_ConflictError`` only if nothing is written."""
        try:
            running = function(self)
            if not inspect.isawaitable(running):
                raise TypeError("AsyncClient.transact needs a function like async def work(transaction)")
            result = await running
        except Exception:
            # The function may have wrapped the conflict in another exception, as a task group does.
            if self._has_conflict:
                raise _ConflictError from None
            raise
        finally:
            self._has_returned = True

        # This also raises if the function has swallowed a conflict.
        await self._read([key for key, write in self._writes.items() if write and write.needs_stored_item])
        # Without writes, the transaction took effect at its last read.
        if self._writes and not await self._try_commit():
            raise _ConflictError
        return result

    async def _try_commit(self) -> bool:
        writes = [
            Delete(key) if write is None else write.resolve(self._reads.get(key))
            for key, write in self._writes.items()
        ]
        txn = Txn(self._build_conditions(), tuple(writes))
        try:
            return (await self._client.commit(txn, timeout=self._get_request_timeout_s())).succeeded
        except ResultsNotKept as error:
            return bool(error.extra["succeeded"])
        except KeyNotFound as error:
            if error.outcome is not Outcome.NOT_APPLIED:
                raise
            # A later run sees the key deleted.
            raise _OverdueKeyError from None


async def run_transaction[T](
    client: _Client, function: Callable[[AsyncTransaction], Awaitable[T]], timeout: Duration | None
) -> T:
    """Implement ``AsyncClient.transact``."""
    runtime = client._executor.runtime
    timeout_s = client._executor.timeout_s if timeout is None else parse_positive_timeout_s(timeout)
    deadline = runtime.time() + timeout_s

    def get_request_timeout_s() -> float:
        return max(deadline - runtime.time(), min(timeout_s, _MIN_REQUEST_TIMEOUT_S))

    runs = 0
    while True:
        runs += 1
        started_at_s = runtime.time()
        try:
            return await AsyncTransaction(client, get_request_timeout_s)._run(function)
        except _ConflictError as conflict:
            was_overdue = isinstance(conflict, _OverdueKeyError)
        # A slow run suggests many rivals, which need longer. Full jitter keeps them from meeting again.
        initial_s = max(_INITIAL_BACKOFF_S, runtime.time() - started_at_s)
        delay_s = random.uniform(0, compute_backoff_s(runs, initial_s, _MAX_BACKOFF_S))  # noqa: S311
        await runtime.sleep(max(0.0, min(delay_s, deadline - runtime.time())))
        if runtime.time() >= deadline:
            if was_overdue:
                raise TimedOut(
                    "nothing was written: a key of the transaction has expired, but isn't deleted yet. That "
                    "takes longer when very many keys expire together. Try again"
                )
            raise TimedOut(
                f"nothing was written: for {timeout_s:g} s, other writes kept changing the keys that the "
                f"transaction had read (runs: {runs}). Try again, or use increment for a busy counter"
            )


def build_update[DataT: Data](
    key: Key, function: Callable[[Item | None], DataT | Awaitable[DataT]], **put_options: Any
) -> Callable[[AsyncTransaction], Awaitable[DataT]]:
    """Return the transaction function that implements ``AsyncClient.update``."""

    async def update(transaction: AsyncTransaction) -> DataT:
        returned = function(await transaction.get(key))
        value = await returned if isinstance(returned, Awaitable) else returned
        if value is None:
            raise TypeError(
                "the function of update must return the new value. To delete the key, use transact"
            )
        transaction.put(key, value, **put_options)
        return value

    return update


class AsyncTxnBuilder(BaseTxnBuilder):
    """A transaction builder, returned by ``AsyncClient.txn``."""

    def __init__(self, client: _Client) -> None:
        super().__init__()
        self._client = client

    async def commit(
        self,
        *,
        replicated: ReplicationLevel = "majority",
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> TxnResult:
        """Apply the transaction, as the client's ``commit`` does.

        Args:
            replicated: With ``all``, return only when every member has applied the write, so that stale reads
                on any member see it. See docs/guide/consistency.md.
            idempotency_key: Up to 256 ASCII characters. Calls with the same idempotency key are applied only
                once within an hour. The default covers only this call's retries.
            timeout: The time limit in seconds, including retries. Defaults to the client's timeout.

        Returns:
            Whether the conditions held, and the results of the branch that was applied.

        Raises:
            RaftkvError: The transaction failed, for one of the reasons that the client's ``commit`` lists.
        """
        return await self._client.commit(
            self.txn, replicated=replicated, idempotency_key=idempotency_key, timeout=timeout
        )
