"""The blocking view. Unlike all other objects, it starts again in a forked child process."""

from __future__ import annotations

import atexit
import inspect
import weakref
from contextlib import suppress
from types import TracebackType
from typing import Self, TypeVar, overload

from raftkv.base.durations import Duration
from raftkv.client.encoding import Key
from raftkv.client.forks import call_after_fork, reset_if_forked
from raftkv.client.lifetimes import retain
from raftkv.client.logs import logger
from raftkv.client.recipes.live_mapping import LiveMapping
from raftkv.client.recipes.view import AsyncView, ChangeCallback
from raftkv.client.results import Item
from raftkv.client.runtime.threads import join_tasks
from raftkv.client.sync.iterators import BlockingIterator
from raftkv.client.sync.runner import CoroutineRunner
from raftkv.client.sync.wrapper import BlockingWrapper, make_blocking
from raftkv.errors import RaftkvError

T = TypeVar("T")
F = TypeVar("F", bound=ChangeCallback)


class View(BlockingWrapper[AsyncView], LiveMapping):
    """A copy of the keys under a prefix, which is kept up to date. Get one from the client's ``view``.

    It is an unordered mapping of keys to items. Reading it needs no request, and works in any thread. It may
    be slightly behind the cluster: to see your own write, call ``wait_for`` with its revision.

    ``copy``, ``items`` and ``values`` show one revision. ``dict(view)`` and ``for key in view: view[key]``
    don't, and raise ``KeyError`` if a key is deleted just before they look it up.

    It reads all keys again if changes were compacted while it was disconnected, and if the cluster was
    restored or recovered. Once it has started, no error ends it: see ``is_current``.

    In a sharded store, a prefix without a ``{tag}`` is polled every second, or every 2 to 10 seconds from
    1,000 keys on. Such a view isn't atomic across groups or pages, and its ``revision`` is a lower bound.

    It starts with its ``with`` block, or else when it is first used, so it can be a global variable. It
    starts again in a forked process. The first use waits for the cluster, and can fail as ``start`` does.
    """

    def __init__(self, runner: CoroutineRunner, inner: AsyncView) -> None:
        reset_if_forked()
        super().__init__(runner, inner)
        self._must_start = True
        self._is_closed = False
        _views[id(self)] = self
        weakref.finalize(self, inner._cancel_tasks).atexit = False

    @property
    def _inner(self) -> AsyncView:
        reset_if_forked()
        if self._must_start:
            self.start()
        return self._inner_unchecked

    def start(self, *, timeout: Duration | None = None) -> None:
        self._runner.run(self._inner_unchecked.start(timeout=timeout))
        self._must_start = self._is_closed = False

    start.__doc__ = AsyncView.start.__doc__

    def close(self) -> None:
        """Stop following the keys, as the end of its block does. The view keeps its last state."""
        self._must_start, self._is_closed = False, True
        _views_with_callbacks.pop(id(self), None)
        self._runner.run_cleanup(self._inner_unchecked.stop())

    stop = close

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _after_fork(self) -> None:
        self._inner_unchecked._after_fork()
        self._restart()

    def _restart(self) -> None:
        self._must_start = not self._is_closed and not self._runner.runtime.is_closed
        # A view with callbacks starts at once, because this process may never read it.
        if self._must_start and self._inner_unchecked._callbacks:
            # Without a thread for that, it starts at its first use, and the other views are still reset.
            with suppress(RuntimeError):
                self._runner.runtime.spawn(self._inner_unchecked.start())

    @property
    def is_current(self) -> bool:
        """Whether the view receives changes now. If not, it shows the last state that it knows.

        A broken connection is noticed at once, and a silent one after 30 seconds. A polling view notices an
        outage when its request times out. A view that can't start isn't current.
        """
        try:
            return self._inner.is_current
        except RaftkvError:
            return False

    def on_change(self, callback: F, *, time_limit: Duration | None = None) -> F:
        """Call a function with the state of the view: at once, and again after each change.

        The calls are made in a thread of their own, one at a time, until the view or its client is closed. If
        changes arrive faster than the function returns, it only gets the latest state. If it fails, that is
        logged, and it is called again with the next change, or else after a growing delay. In a forked
        process, the calls begin anew. When the program ends, a running call gets one second to finish.

        Args:
            callback: A function that gets a new dict with all items of one revision.
            time_limit: A call that takes more than so many seconds has failed.

        Returns:
            ``callback``, so that this can be a decorator.

        Raises:
            TypeError: It is a coroutine function, which needs the view of an ``AsyncClient``.
            RaftkvError: The view couldn't start.
        """
        if inspect.iscoroutinefunction(callback):
            raise TypeError("a blocking view can't call a coroutine function: use the view of an AsyncClient")
        self._inner.on_change(callback, time_limit=time_limit)
        _views_with_callbacks[id(self)] = self

        # A resting view has no thread for the first call, but the workers are to inherit its effects.
        if self._inner_unchecked._is_dormant:
            try:
                callback(self.copy())
            except Exception:
                logger.exception("A callback of the view %r has failed", self._inner_unchecked._prefix)
        return callback

    copy = make_blocking(AsyncView.copy)

    @property
    def _items(self) -> dict[str, Item]:
        return self._inner._items

    @property
    def revision(self) -> int:
        """The revision of the store that the view shows."""
        return self._inner.revision

    @overload
    def value(self, key: Key, default: None = None) -> bytes | None: ...
    @overload
    def value(self, key: Key, default: T) -> bytes | T: ...
    def value(self, key: Key, default: object = None) -> object:
        """Look up the value of a key.

        Args:
            key: The whole key, including the view's prefix.
            default: What to return if the key doesn't exist.

        Returns:
            The value, or ``default``.
        """
        return self._inner.value(key, default)

    wait_for = make_blocking(AsyncView.wait_for)
    changed = make_blocking(AsyncView.changed)

    def changes(self) -> BlockingIterator[dict[str, Item]]:
        steps = BlockingIterator(self._runner, self._inner._iter_states())
        retain(self, as_long_as=steps)
        return steps

    changes.__doc__ = AsyncView.changes.__doc__


# Views are stored by id, because mappings have no hash. A view that is dropped stops, unless it has
# callbacks.
_views: weakref.WeakValueDictionary[int, View] = weakref.WeakValueDictionary()
_views_with_callbacks: dict[int, View] = {}


def restart_views(runner: CoroutineRunner) -> None:
    """Lets the views of a reopened client start again."""
    for each in list(_views.values()):
        if each._runner is runner:
            each._restart()


@atexit.register
def _stop_callbacks_at_exit() -> None:
    """Ends the callbacks before Python shuts down. The views go on, for other exit handlers.

    Python ends daemon threads wherever they are, and not every extension module survives that.
    """
    join_tasks([task for each in list(_views.values()) for task in each._inner_unchecked._stop_callbacks()])


def _restart_all_views() -> None:
    for each in list(_views.values()):
        each._after_fork()


# NB: This is registered after the imported modules' handlers, so their threads and sockets are reset first.
call_after_fork(_restart_all_views)
