"""Blocking versions of what ``AsyncClient`` returns: iterators, locks, views.

An object that was started before a fork belongs to the parent process. In the child process, its methods
raise an error and change nothing. Only a view starts again there.
"""

from __future__ import annotations

import inspect
import os
import weakref
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine, Iterator, Mapping
from types import TracebackType
from typing import Any, Generic, Self, TypeVar

from raftkv.base.durations import Duration, limit
from raftkv.client.async_client import AsyncTxnBuilder
from raftkv.client.calls import leases, watching
from raftkv.client.encoding import Data, Key
from raftkv.client.errors import LeaseLost, LockLost
from raftkv.client.operations import Compare, TxnParts
from raftkv.client.recipes import locks, partitions, services, view
from raftkv.client.results import Event, Holder, Item, PartitionChange, TxnResult
from raftkv.client.runtime.interface import Runtime, Task, wait_for
from raftkv.client.runtime.threads import CLOSED_MEANWHILE, ThreadTask
from raftkv.client.sync.runner import Runner, next_of
from raftkv.errors import RaftkvError

T = TypeVar("T")
A = TypeVar("A")
H = TypeVar("H", bound=locks.Held)
F = TypeVar("F", bound=view.OnChange)
K = TypeVar("K", bound=locks.Held | leases.AsyncKeptLease)


class _Begun:
    """An object that is started in one process, and can't be used in a child process forked later."""

    _error: type[Exception] = RuntimeError

    def __init__(self, runner: Runner) -> None:
        self._runner = runner
        self._process = 0  # in which it was started; 0: not started

    @property
    def _is_parents(self) -> bool:
        return self._process not in (0, os.getpid())

    def _begin(self) -> None:
        self._check()
        self._process = os.getpid()

    def _check(self) -> None:
        if self._is_parents:
            raise self._error(
                f"this {type(self).__name__} belongs to process {self._process}, the parent of this "
                "one: create a new one here"
            )


class Steps(_Begun, Iterator[T]):
    """An iterator whose items may take a while to arrive. Close it, or use it in a ``with`` block.

    If the wait for an item is interrupted, for example by Ctrl-C, the next call continues that wait.
    """

    def __init__(self, runner: Runner, inner: AsyncIterator[T]) -> None:
        super().__init__(runner)
        self._items = inner
        self._step: ThreadTask[T] | None = None  # in another thread: an interruption would end the iterator

    def __next__(self) -> T:
        try:
            return self._take()
        except StopAsyncIteration:
            raise StopIteration from None

    def poll(self, timeout: Duration) -> T | None:
        """Wait for the next item, but only for a limited time.

        Args:
            timeout: How long to wait, in seconds.

        Returns:
            The next item, or None if there was none in time. No item is lost by that.

        Raises:
            RuntimeError: The iteration has ended, or was closed.
            RaftkvError: The iteration has failed, as it would in a ``for`` loop.
        """
        try:
            return self._take() if self._wait(timeout).done() else None
        except StopAsyncIteration:
            raise RuntimeError("this has ended: it was closed, or has raised an error before") from None

    def _wait(self, timeout: Duration | None) -> Task[T]:
        self._begin()
        runtime = self._runner.runtime
        step = self._step = self._step or ThreadTask(next_of(self._items))
        runtime.start(step)  # NB: after it is stored, because Ctrl-C may come while its thread starts
        self._runner.run(wait_for(runtime, step, limit(timeout)))
        return step

    def _take(self) -> T:
        step, self._step = self._wait(None), None
        if step.cancelled():
            raise RuntimeError(CLOSED_MEANWHILE if self._runner.runtime.is_closed else "this was closed")
        return step.result()

    def close(self) -> None:
        """End the iteration, and close its connection if it has one."""
        if self._is_parents:
            return
        step, self._step = self._step, None
        if step is not None:
            self._runner.runtime.start(step)
            self._runner.run(self._runner.runtime.stop(step))
        if self._process and isinstance(self._items, AsyncGenerator):
            self._runner.run(self._items.aclose())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class Watch(Steps[Event]):
    """An endless stream of changes. Get one from ``Client.watch``, and read it with ``for`` or ``poll``.

    Without ``from_revision``, it starts with its ``with`` block, or else with the first read. To end it,
    leave the block or call ``close``.
    """

    def __init__(self, runner: Runner, inner: watching.AsyncWatch) -> None:
        super().__init__(runner, aiter(inner))
        self._watch = inner

    def __enter__(self) -> Self:
        self._begin()
        if self._step is None:
            self._runner.run(self._watch.start())
        return self

    @property
    def revision(self) -> int:
        """All changes up to this revision were received.

        Once you have handled them, a new watch from ``revision + 1`` misses nothing.
        """
        return self._watch.revision

    def together(self) -> Steps[tuple[Event, ...]]:
        """Iterate over whole revisions instead of single changes. Use only one of the two ways.

        Returns:
            An endless iterator that has a tuple with the changes of each revision. An empty tuple means that
            the watch has reached its ``revision``, and the first one comes at once.
        """
        return Steps(self._runner, self._watch.together())

    def close(self) -> None:
        """End the watch, and close its connection."""
        super().close()
        if not self._is_parents:
            self._runner.run(self._watch.aclose())


class Entered(_Begun, Generic[A]):
    """A blocking context manager for an object with ``start`` and ``stop``."""

    def __init__(self, runner: Runner, inner: A) -> None:
        super().__init__(runner)
        self._made = inner

    @property
    def _inner(self) -> A:
        """Raises an error if it belongs to the parent process."""
        self._check()
        return self._made

    def __enter__(self) -> Self:
        self._begin()
        inner: Any = self._inner
        self._runner.run(inner.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._is_parents and (error is not None or self._error is RuntimeError):
            return  # the parent process ends it
        inner: Any = self._inner
        self._runner.run(inner.__aexit__(kind, error, trace))


async def _happens(runtime: Runtime, event: Coroutine[Any, Any, None], timeout: Duration | None) -> bool:
    try:
        async with runtime.timeout(limit(timeout)):
            await event
    except TimeoutError:
        return False
    return True


class _Renewed(Entered[K]):
    @property
    def lost(self) -> bool:
        """Whether it isn't held, or no longer, as far as this process can know."""
        return self._is_parents or self._inner.lost

    def check(self) -> None:
        """Make sure that it is still held, as far as this process can know. This sends no request.

        Raises:
            LeaseLost: It has ended, or may have ended. For a lock or a leadership, the error is a
                ``LockLost``.
        """
        self._inner.check()

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Wait until it is lost or given up.

        Args:
            timeout: How long to wait, in seconds. None means no limit.

        Returns:
            True if it is lost or given up, and False if it is still held after that time.
        """
        runner = self._runner
        return self._is_parents or runner.run(_happens(runner.runtime, self._inner.wait_lost(), timeout))


class KeptLease(_Renewed[leases.AsyncKeptLease]):
    """A lease that is renewed in the background. Get one from the client's ``kept_lease``.

    It counts as lost when the cluster says so, or when the TTL has passed since the last confirmed renewal
    was *sent*. That is never later than the cluster ends it, however slow the network is. It is also lost
    when the cluster is restored or recovered.

    A call into C code that doesn't release the interpreter lock stops the renewals, so the TTL must be longer
    than any such call.
    """

    _error = LeaseLost

    @property
    def id(self) -> int:
        """The id of the lease. Reading this raises ``LeaseLost`` before the lease is granted."""
        return self._inner.id

    @property
    def ttl_s(self) -> float:
        """How long the lease lives after each renewal, in seconds."""
        return self._inner.ttl_s

    @property
    def valid_until(self) -> float:
        """Until when the lease certainly lives, in seconds of ``time.monotonic()``, or ``-inf`` if lost."""
        return self._inner.valid_until

    @property
    def why_lost(self) -> str:
        """If the lease is lost, a text that says when and why."""
        return self._inner.why_lost

    def start(self) -> None:
        """Get the lease and start to renew it, as the beginning of its block does.

        Raises:
            RaftkvError: The lease wasn't granted, for one of the reasons that the client's ``grant`` lists.
        """
        self._begin()
        self._runner.run(self._inner.start())

    def end(self, timeout: Duration) -> None:
        """Stop the renewals and revoke the lease, and report if that fails.

        Args:
            timeout: The time limit in seconds.

        Raises:
            RaftkvError: The lease may not be revoked. In that case, it ends after its TTL.
        """
        self._runner.run(self._inner.end(timeout))


class _Held(_Renewed[H]):
    _error = LockLost

    @property
    def name(self) -> str:
        """The name of the lock or election."""
        return self._made.name

    @property
    def fencing_token(self) -> int:
        """A number that grows with each new holder. Reading this raises ``LockLost`` unless it was acquired.

        Pass it to whatever the lock protects, and let that reject tokens below the largest one it has seen.
        """
        return self._inner.fencing_token

    @property
    def lease(self) -> int:
        """The id of its lease. Reading this raises ``LockLost`` unless it was acquired."""
        return self._inner.lease

    def held(self) -> Compare:
        """Create the condition that this client is still the holder, which the cluster checks.

        A transaction with this condition is safe even if the process is paused before it is sent.

        Returns:
            A condition for ``when`` of a transaction.

        Raises:
            LockLost: It was not acquired.
        """
        return self._inner.held()

    def acquire(self) -> int:
        """Wait until this client is the holder, as the beginning of its block does.

        Returns:
            The fencing token.

        Raises:
            LockHeld: Another client was the holder for all of ``wait``.
            LockLost: The lease expired during the wait. Or this object has lost it before, and must be
                released first.
            RuntimeError: This object already holds it or waits for it. Use one object for each task or
                thread.
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
        """
        self._begin()
        return self._runner.run(self._inner.acquire())

    def release(self) -> None:
        """Release it, so that the next client gets it. If no node responds, that happens after the TTL."""
        self._runner.run(self._inner.release())


class Lock(_Held[locks.AsyncLock]):
    """A distributed lock, or a permit of a semaphore. Get one from ``Client.lock`` or ``semaphore``.

    Use it in a ``with`` block.
    """


class ReadWriteLock:
    """A lock for many readers or one writer. Get one from ``Client.read_write_lock``."""

    def __init__(self, runner: Runner, inner: locks.AsyncReadWriteLock) -> None:
        self._runner, self._inner = runner, inner

    def read(self) -> Lock:
        """Return a new lock for one reader, which isn't acquired yet. Up to 250 readers hold it together."""
        return Lock(self._runner, self._inner.read())

    def write(self) -> Lock:
        """Return a new lock for one writer, which isn't acquired yet."""
        return Lock(self._runner, self._inner.write())


class Leadership(_Held[locks.AsyncLeadership]):
    """A candidacy in an election. Get one from ``Client.campaign``.

    Within its ``with`` block, this client is the leader.
    """

    def proclaim(self, value: Data) -> None:
        """Change the value that other clients see, and remain the leader.

        Args:
            value: The new value, as bytes or text.

        Raises:
            LockLost: This client knows that it isn't the leader.
            NotHolder: The cluster says that this client isn't the leader.
            NoSuchLease: The cluster says that the lease has ended.
            RaftkvError: The call failed for another reason. Its ``outcome`` says whether it may have been
                applied.
        """
        self._runner.run(self._inner.proclaim(value))


class Registration(Entered[services.AsyncRegistration]):
    """Keeps an instance of a service registered. Get one from the client's ``register``.

    If its lease is lost, the instance is registered again with a new one.
    """

    @property
    def id(self) -> str:
        """The id of the instance."""
        return self._made.id

    @property
    def listed(self) -> bool:
        """Whether the instance is registered, as far as this process can know."""
        return not self._is_parents and self._inner.listed


class Partitions(Entered[partitions.AsyncPartitions]):
    """The partitions that this process owns. Get them from ``Client.partitions``.

    Use them in one loop, which is either::

        for change in partitions.changes():  # for work that goes on between the changes
            ...                              # finish the work on change.lost, begin it on change.gained

        for owned in partitions.rounds():    # for work that is done within the loop
            ...

    No partition is given to another worker while the loop's body runs, unless the lease expires. In that case
    ``owned`` is empty. So the body should not take long. With ``stall_timeout``, a body that takes too long
    loses the lease.

    A process that was paused may believe that it still owns its partitions. Use ``held``, or pass the fencing
    tokens to whatever the work changes, as with locks.
    """

    @property
    def owned(self) -> dict[int, int]:
        """The numbers of the partitions that this process owns, each with its fencing token."""
        return {} if self._is_parents else self._inner.owned

    def partition_of(self, key: Key) -> int:
        """Find the partition that a key belongs to. Keys with the same ``{tag}`` belong to the same one.

        Args:
            key: Any text or bytes, such as the id of a customer. It needn't be in the store.

        Returns:
            A number from 0 to ``count - 1``, which is the same in all processes.
        """
        return self._made.partition_of(key)

    def owner_of(self, key: Key) -> Holder | None:
        """Find the worker that owns the partition of a key, as far as this process knows.

        Args:
            key: Any text or bytes, as for ``partition_of``.

        Returns:
            The owner and its value, or None while the partition has no owner.
        """
        return self._inner.owner_of(key)

    def held(self, partition: int) -> Compare:
        """Create the condition that this process still owns a partition, which the cluster checks.

        Args:
            partition: The number of the partition.

        Returns:
            A condition for ``when`` of a transaction.

        Raises:
            LeaseLost: This process doesn't own the partition.
        """
        return self._inner.held(partition)

    def changes(self) -> Iterator[PartitionChange]:
        """Iterate over what this process gains and loses. The iteration is endless.

        Lost partitions are given to others when the loop continues, so finish the work on them first.

        Yields:
            Each change of the partitions that this process owns.

        Raises:
            RaftkvError: A step failed, for one of the reasons that ``changed`` lists.
        """
        while True:
            change = self.changed()
            if change is not None:
                yield change

    def rounds(self, pause: Duration = 1.0) -> Iterator[dict[int, int]]:
        """Iterate over the partitions that this process owns. The iteration is endless.

        Args:
            pause: The longest wait between two rounds, in seconds. A change ends the wait early.

        Yields:
            The numbers of the owned partitions, each with its fencing token.

        Raises:
            RaftkvError: A step failed, for one of the reasons that ``changed`` lists.
        """
        # NB: not ``Steps``, whose ``poll`` would let partitions move during the loop's body.
        while True:
            yield self._runner.run(self._inner.round(pause))

    def changed(self, timeout: Duration | None = None) -> PartitionChange | None:
        """Take one step of ``changes``: give up what the last step has lost, and wait for the next change.

        While the cluster is unavailable, it keeps waiting.

        Args:
            timeout: How long to wait, in seconds. None means no limit.

        Returns:
            The change, or None if there was none in time.

        Raises:
            BadRequest: Other workers use another number of partitions.
            RaftkvError: A request failed for a reason that won't go away, such as a missing permission.
        """
        return self._runner.run(self._inner.changed(timeout))


class View(Mapping[str, Item]):
    """A copy of the keys under a prefix, which is kept up to date. Get one from the client's ``view``.

    It is an unordered mapping of keys to items. Reading it needs no request, and works in any thread. It may
    be slightly behind the cluster: to see your own write, call ``wait_for`` with its revision.

    It reads all keys again if changes were compacted while it was disconnected, and if the cluster was
    restored or recovered.

    It starts with its ``with`` block, or else when it is first used, so it can be a global variable. It
    starts again in a forked process. The first use waits for the cluster, and can fail as ``start`` does.
    """

    def __init__(self, runner: Runner, inner: view.AsyncView) -> None:
        self._runner = runner
        self._made = inner
        self._must_start = True
        self._is_closed = False
        _views[id(self)] = self
        weakref.finalize(self, inner._cancel).atexit = False

    @property
    def _inner(self) -> view.AsyncView:
        if self._must_start:
            self.start()
        return self._made

    def start(self) -> None:
        """Read all keys and start to follow them, as the beginning of its block does. This may be repeated.

        Raises:
            RaftkvError: The cluster rejected the request. Or it was unavailable until the timeout, and there
                is no usable cache file.
        """
        self._runner.run(self._made.start())
        self._must_start = self._is_closed = False

    def close(self) -> None:
        """Stop following the keys, as the end of its block does. The view keeps its last state."""
        self._must_start, self._is_closed = False, True
        _with_callbacks.pop(id(self), None)
        if not self._runner.runtime.is_closed:
            self._runner.run(self._made.stop())

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _after_fork(self) -> None:
        self._made._after_fork()
        self._must_start = not self._is_closed and not self._runner.runtime.is_closed
        if self._must_start and self._made._callbacks:  # this process may never read it
            self._runner.runtime.spawn(self._made.start())

    @property
    def is_current(self) -> bool:
        """Whether the view receives changes now. If not, it shows the last state that it knows.

        A broken connection is noticed at once, and a silent one after 30 seconds. A view that can't start
        isn't current.
        """
        try:
            return self._inner.is_current
        except RaftkvError:
            return False

    def on_change(self, callback: F) -> F:
        """Call a function with the state of the view: at once, and again after each change.

        The calls are made in a thread of their own, one at a time, until the view or its client is closed. If
        changes arrive faster than the function returns, it only gets the latest state. Its exceptions are
        logged. In a forked process, the calls begin anew.

        Args:
            callback: A function that gets a new dict with all items of one revision.

        Returns:
            ``callback``, so that this can be a decorator.

        Raises:
            TypeError: It is a coroutine function, which needs the view of an ``AsyncClient``.
            RaftkvError: The view couldn't start.
        """
        if inspect.iscoroutinefunction(callback):
            raise TypeError("a blocking view can't call a coroutine function: use the view of an AsyncClient")
        self._inner.on_change(callback)
        _with_callbacks[id(self)] = self
        return callback

    def copy(self) -> dict[str, Item]:
        """Return all items as a new dict of one revision."""
        return self._inner.copy()

    def __getitem__(self, key: Key) -> Item:
        return self._inner[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._inner)

    def __len__(self) -> int:
        return len(self._inner)

    @property
    def revision(self) -> int:
        """The revision of the store that the view shows."""
        return self._inner.revision

    def value(self, key: Key, default: bytes | None = None) -> bytes | None:
        """Look up the value of a key.

        Args:
            key: The whole key, including the view's prefix.
            default: What to return if the key doesn't exist.

        Returns:
            The value, or ``default``.
        """
        return self._inner.value(key, default)

    def wait_for(self, revision: int, timeout: Duration | None = None) -> None:
        """Wait until the view has reached a revision.

        Args:
            revision: The revision, for example that of your own write to one of its keys.
            timeout: How long to wait, in seconds. None means no limit.

        Raises:
            TimeoutError: The view didn't reach the revision in time.
            RuntimeError: The view is closed.
            RaftkvError: The view has ended with this error, for example because a permission was removed.
        """
        self._runner.run(self._inner.wait_for(revision, timeout))

    def changed(self, timeout: Duration | None = None) -> int:
        """Wait until the view moves on to another revision.

        Args:
            timeout: How long to wait, in seconds. None means no limit.

        Returns:
            The view's new revision.

        Raises:
            TimeoutError: Nothing changed in time.
            RuntimeError: The view is closed.
            RaftkvError: The view has ended with this error.
        """
        return self._runner.run(self._inner.changed(timeout))

    def changes(self) -> Steps[dict[str, Item]]:
        """Iterate over the states of the view. The iteration is endless.

        Yields:
            A new dict with all items of one revision: now, and again after each change. If changes arrive
            faster than you read them, you only get the latest state.

        Raises:
            RuntimeError: The view is closed.
            RaftkvError: The view has ended with this error.
        """
        steps = Steps(self._runner, self._inner.changes())
        weakref.finalize(steps, id, self).atexit = False  # keeps the view alive
        return steps


# By their ids, because mappings have no hash. A view that is dropped stops, unless it has callbacks.
_views: weakref.WeakValueDictionary[int, View] = weakref.WeakValueDictionary()
_with_callbacks: dict[int, View] = {}


def _restart_views() -> None:
    for each in list(_views.values()):
        each._after_fork()


if hasattr(
    os, "register_at_fork"
):  # NB: after the modules above, so their threads and sockets are reset first
    os.register_at_fork(after_in_child=_restart_views)


class TxnBuilder(TxnParts):
    """A transaction that is being built. Get one from ``Client.txn``."""

    def __init__(self, runner: Runner, inner: AsyncTxnBuilder) -> None:
        super().__init__()
        self._runner = runner
        self._calls = inner.calls

    def commit(self, *, idempotency_key: str | None = None, timeout: Duration | None = None) -> TxnResult:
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
        return self._runner.run(
            self._calls.commit(self.txn, idempotency_key=idempotency_key, timeout=timeout)
        )
