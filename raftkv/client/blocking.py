"""Blocking versions of what ``AsyncClient`` returns: iterators, locks, views.

An object that was started before a fork belongs to the parent process. In the child process, its methods
raise an error and change nothing.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections.abc import AsyncIterator, Coroutine, Iterator, Mapping
from types import TracebackType
from typing import Any, Generic, Self, TypeVar

from raftkv.base.durations import Duration, limit
from raftkv.client.calls import kv, leases, watching
from raftkv.client.encoding import Data, Key
from raftkv.client.errors import LeaseLost, LockLost
from raftkv.client.loop_thread import LoopThread, Stepper
from raftkv.client.operations import Compare, TxnParts
from raftkv.client.recipes import locks, partitions, services, view
from raftkv.client.results import Event, Holder, Item, PartitionChange, TxnResult

T = TypeVar("T")
A = TypeVar("A")
H = TypeVar("H", bound=locks.Held)
K = TypeVar("K", bound=locks.Held | leases.KeptLease)


class _Begun:
    """An object that is started in one process, and can't be used in a child process forked later."""

    _error: type[Exception] = RuntimeError

    def __init__(self, thread: LoopThread) -> None:
        self._thread = thread
        self._process = 0  # in which it was started; 0: not started

    @property
    def _is_parents(self) -> bool:
        return self._process not in (0, self._thread.process)

    def _begin(self) -> None:
        self._check()
        self._process = self._thread.process

    def _check(self) -> None:
        if self._is_parents:
            raise self._error(
                f"this {type(self).__name__} belongs to process {self._process}, the parent of this "
                "one: create a new one here"
            )


class Steps(_Begun, Iterator[T]):
    """An async iterator as a blocking one. If waiting for an item is interrupted, the next call continues to
    wait for it.
    """

    def __init__(self, thread: LoopThread, inner: AsyncIterator[T]) -> None:
        super().__init__(thread)
        self._stepper = Stepper(inner)
        self._step: concurrent.futures.Future[T] | None = None

    def __next__(self) -> T:
        try:
            return self._next(None)
        except StopAsyncIteration:
            raise StopIteration from None

    def poll(self, timeout: Duration) -> T | None:
        """The next item, or None if there is none within ``timeout``. Raises the same errors as iteration."""
        try:
            return self._next(timeout)
        except StopAsyncIteration:
            raise RuntimeError("this has ended: it was closed, or has raised an error before") from None
        except concurrent.futures.TimeoutError:
            if self._step is None:  # the iterator itself has raised it
                raise
            return None

    def _next(self, timeout: Duration | None) -> T:
        self._begin()
        step = self._step = self._step or self._thread.begin(self._stepper.take())
        concurrent.futures.wait((step,), limit(timeout))
        if not step.done():
            raise concurrent.futures.TimeoutError
        self._step = None
        return self._thread.result(step)

    def close(self) -> None:
        if self._is_parents:
            return
        self._step = None
        if self._process:
            self._thread.run(self._stepper.end())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class Watch(Steps[Event]):
    """See ``raftkv.client.calls.watching.Watch``."""

    def __init__(self, thread: LoopThread, inner: watching.Watch) -> None:
        super().__init__(thread, aiter(inner))
        self._watch = inner

    def __enter__(self) -> Self:
        self._begin()
        if self._step is None:
            self._thread.run(self._watch.start())
        return self

    @property
    def revision(self) -> int:
        return self._watch.revision

    def together(self) -> Steps[tuple[Event, ...]]:
        return Steps(self._thread, self._watch.together())

    def close(self) -> None:
        super().close()
        if not self._is_parents:
            self._thread.run(self._watch.aclose())


class _Entered(_Begun, Generic[A]):
    """A blocking context manager for an object with ``start`` and ``stop``."""

    def __init__(self, thread: LoopThread, inner: A) -> None:
        super().__init__(thread)
        self._made = inner

    @property
    def _inner(self) -> A:
        """Raises an error if it belongs to the parent process."""
        self._check()
        return self._made

    def __enter__(self) -> Self:
        self._begin()
        inner: Any = self._inner
        self._thread.run(inner.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._is_parents and (error is not None or self._error is RuntimeError):
            return  # the parent process ends it
        inner: Any = self._inner
        self._thread.run(inner.__aexit__(kind, error, trace))


async def _happens(event: Coroutine[Any, Any, None], timeout: Duration | None) -> bool:
    try:
        async with asyncio.timeout(limit(timeout)):
            await event
    except TimeoutError:
        return False
    return True


class _Renewed(_Entered[K]):
    @property
    def lost(self) -> bool:
        """Whether it isn't held, or no longer, as far as this process can know."""
        return self._is_parents or self._inner.lost

    def check(self) -> None:
        """Raises ``LeaseLost`` or ``LockLost`` if it is no longer held."""
        self._inner.check()

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Wait until it is lost. Returns False if that does not happen within ``timeout``."""
        return self._is_parents or self._thread.run(_happens(self._inner.wait_lost(), timeout))


class KeptLease(_Renewed[leases.KeptLease]):
    """See ``raftkv.client.calls.leases.KeptLease``."""

    _error = LeaseLost

    @property
    def id(self) -> int:
        return self._inner.id

    @property
    def ttl_s(self) -> float:
        return self._inner.ttl_s

    @property
    def valid_until(self) -> float:
        return self._inner.valid_until

    @property
    def why_lost(self) -> str:
        return self._inner.why_lost

    def start(self) -> None:
        self._begin()
        self._thread.run(self._inner.start())

    def end(self, timeout: Duration) -> None:
        self._thread.run(self._inner.end(timeout))


class _Held(_Renewed[H]):
    _error = LockLost

    @property
    def name(self) -> str:
        return self._made.name

    @property
    def fencing_token(self) -> int:
        return self._inner.fencing_token

    @property
    def lease(self) -> int:
        return self._inner.lease

    def held(self) -> Compare:
        """See ``raftkv.client.recipes.locks.Held.held``."""
        return self._inner.held()

    def acquire(self) -> int:
        """See ``raftkv.client.recipes.locks.Held.acquire``."""
        self._begin()
        return self._thread.run(self._inner.acquire())

    def release(self) -> None:
        self._thread.run(self._inner.release())


class Lock(_Held[locks.Lock]):
    """See ``raftkv.client.recipes.locks.Lock``."""


class Leadership(_Held[locks.Leadership]):
    """See ``raftkv.client.recipes.locks.Leadership``."""

    def proclaim(self, value: Data) -> None:
        self._thread.run(self._inner.proclaim(value))


class Registration(_Entered[services.Registration]):
    """See ``raftkv.client.recipes.services.Registration``."""

    @property
    def id(self) -> str:
        return self._made.id

    @property
    def listed(self) -> bool:
        return not self._is_parents and self._inner.listed


class Partitions(_Entered[partitions.Partitions]):
    """See ``raftkv.client.recipes.partitions.Partitions``."""

    @property
    def owned(self) -> dict[int, int]:
        return {} if self._is_parents else self._inner.owned

    def partition_of(self, key: Key) -> int:
        return self._made.partition_of(key)

    def owner_of(self, key: Key) -> Holder | None:
        return self._inner.owner_of(key)

    def held(self, partition: int) -> Compare:
        return self._inner.held(partition)

    def changes(self) -> Iterator[PartitionChange]:
        while True:
            change = self.changed()
            if change is not None:
                yield change

    def rounds(self, pause: Duration = 1.0) -> Iterator[dict[int, int]]:
        # NB: not ``Steps``, whose ``poll`` would let partitions move during the loop's body.
        while True:
            yield self._thread.run(self._inner.round(pause))

    def changed(self, timeout: Duration | None = None) -> PartitionChange | None:
        return self._thread.run(self._inner.changed(timeout))


class View(_Entered[view.View], Mapping[str, Item]):
    """See ``raftkv.client.recipes.view.View``."""

    def __getitem__(self, key: Key) -> Item:
        return self._inner[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._inner)

    def __len__(self) -> int:
        return len(self._inner)

    @property
    def revision(self) -> int:
        return self._inner.revision

    def value(self, key: Key, default: bytes | None = None) -> bytes | None:
        return self._inner.value(key, default)

    def wait_for(self, revision: int, timeout: Duration | None = None) -> None:
        self._thread.run(self._inner.wait_for(revision, timeout))

    def changed(self, timeout: Duration | None = None) -> int:
        return self._thread.run(self._inner.changed(timeout))

    def changes(self) -> Steps[dict[str, Item]]:
        return Steps(self._thread, self._inner.changes())


class TxnBuilder(TxnParts):
    """See ``AsyncClient.txn``."""

    def __init__(self, thread: LoopThread, inner: kv.TxnBuilder) -> None:
        super().__init__()
        self._thread = thread
        self._calls = inner.calls

    def commit(self, *, idempotency_key: str | None = None, timeout: Duration | None = None) -> TxnResult:
        """See ``AsyncClient.commit``."""
        return self._thread.run(
            self._calls.commit(self.txn, idempotency_key=idempotency_key, timeout=timeout)
        )
