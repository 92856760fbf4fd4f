"""``View``, the blocking wrapper of ``AsyncView``.

Unlike the other blocking wrappers, a view restarts automatically in a forked child process.
"""

import atexit
import inspect
import weakref
from contextlib import suppress
from typing import Self, overload

from raftkv.base.durations import Duration
from raftkv.client.callbacks import reject_unrun
from raftkv.client.encoding import Key
from raftkv.client.forks import register_fork_callback, reset_if_forked
from raftkv.client.lifetimes import retain
from raftkv.client.logs import logger
from raftkv.client.recipes.live_mapping import LiveMapping
from raftkv.client.recipes.view import AsyncView, ChangeCallback
from raftkv.client.results import Item
from raftkv.client.runtime.threads import join_tasks_briefly
from raftkv.client.sync.iterators import BlockingIterator
from raftkv.client.sync.runner import CoroutineRunner
from raftkv.client.sync.wrapper import BlockingWrapper, make_blocking
from raftkv.errors import RaftkvError

# All views of this process. They are keyed by ``id()``, because mappings aren't hashable.
_views: weakref.WeakValueDictionary[int, View] = weakref.WeakValueDictionary()
# Strong references, so that garbage collection doesn't stop a view that is only used through its callbacks.
_views_with_callbacks: dict[int, View] = {}


class View(BlockingWrapper[AsyncView], LiveMapping):
    """A watch-backed cache of a key prefix. Create it with the client's ``view``.

    A view is an unordered mapping of keys to items. Reads send no request and are thread-safe. They may lag
    slightly behind the cluster: to read your own write, call ``wait_for`` with its revision.

    ``copy``, ``items`` and ``values`` reflect a single revision. ``dict(view)`` and
    ``for key in view: view[key]`` don't, and raise ``KeyError`` if a key is deleted concurrently.

    The view reloads all keys if changes were compacted while it was disconnected, or if the cluster was
    restored or recovered. Once started, it survives all errors: see ``is_current``.

    In a sharded store, a prefix without a ``{tag}`` is polled every second, or every 2 to 10 seconds with
    1,000 or more keys. Such a view isn't atomic across groups or pages, and ``revision`` is a lower bound.

    The view starts in its ``with`` block or on first use, so it can be a global variable. It restarts in a
    forked process. The first use waits for the cluster, and can raise the same errors as ``start``.
    """

    def __init__(self, runner: CoroutineRunner, inner: AsyncView) -> None:
        # Handle any undetected fork first, or this new view would later be mistaken for an inherited one.
        reset_if_forked()
        super().__init__(runner, inner)
        self._starts_on_next_use = True
        self._is_closed = False
        _views[id(self)] = self
        # Stop the view when it is garbage collected, but not at exit, when exit handlers may still read it.
        finalizer = weakref.finalize(self, inner._cancel_tasks)
        finalizer.atexit = False

    @property
    def _inner(self) -> AsyncView:
        """The wrapped ``AsyncView``, which is first reset after a fork, and started if necessary."""
        reset_if_forked()
        if self._starts_on_next_use:
            self.start()
        return self._inner_without_fork_check

    def start(self, *, timeout: Duration | None = None) -> None:
        self._runner.run(self._inner_without_fork_check.start(timeout=timeout))
        self._starts_on_next_use = self._is_closed = False

    start.__doc__ = AsyncView.start.__doc__

    def close(self) -> None:
        """Stop updating the view, like leaving its ``with`` block. The view keeps its last state."""
        self._starts_on_next_use, self._is_closed = False, True
        _views_with_callbacks.pop(id(self), None)
        self._runner.run_cleanup(self._inner_without_fork_check.stop())

    stop = close

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _after_fork(self) -> None:
        self._inner_without_fork_check._after_fork()
        self._schedule_restart()

    def _schedule_restart(self) -> None:
        """After a fork or a reopening of the client, make the view start on its next use, unless closed."""
        self._starts_on_next_use = not self._is_closed and not self._runner.runtime.is_rejecting_calls
        # Start a view with callbacks immediately, because this process may never read from it.
        if self._starts_on_next_use and self._inner_without_fork_check._callbacks:
            # If no thread can be started, fall back to starting on first use. Raising would prevent the
            # remaining views from being reset.
            with suppress(RuntimeError):
                self._runner.runtime.spawn(self._inner_without_fork_check.start())

    @property
    def is_current(self) -> bool:
        """Whether the view is currently receiving changes. If not, it shows the last known state.

        A broken connection is detected immediately, and a silent one after 30 seconds. A polling view detects
        an outage when its request times out. A view that can't start isn't current.
        """
        try:
            return self._inner.is_current
        except RaftkvError:
            return False

    def on_change[F: ChangeCallback](self, callback: F, *, time_limit: Duration | None = None) -> F:
        """Call a function with the view's state, immediately and again after each change.

        Calls run one at a time in a dedicated thread, until the view or its client is closed. If changes
        arrive faster than the callback returns, it gets only the latest state. A failed call is logged, and
        retried on the next change or after a backoff delay. Callbacks restart in a forked process. At program
        exit, a running call gets one second to finish.

        Args:
            callback: A function that receives a new dict with all items at one revision.
            time_limit: Seconds after which a call counts as failed.

        Returns:
            ``callback``, so that this can be a decorator.

        Raises:
            TypeError: ``callback`` contains a ``yield``, or is a coroutine function, which needs an
                ``AsyncClient``'s view.
            RaftkvError: The view couldn't start.
        """
        if inspect.iscoroutinefunction(callback):
            raise TypeError("a blocking view can't call a coroutine function: use the view of an AsyncClient")
        self._inner.on_change(callback, time_limit=time_limit)
        _views_with_callbacks[id(self)] = self

        # In uWSGI's master process, which must avoid threads, a view only loads its items, and no thread runs
        # the callback. Call it here, so that forked workers inherit its effects.
        if self._inner_without_fork_check._is_following_deferred:
            try:
                reject_unrun(callback(self.copy()))
            except Exception:
                logger.exception(
                    "A callback of the view %r has failed", self._inner_without_fork_check._prefix
                )
        return callback

    copy = make_blocking(AsyncView.copy)

    @property
    def _items(self) -> dict[str, Item]:
        """The current items, on which ``LiveMapping`` implements the mapping methods."""
        return self._inner._items

    @property
    def revision(self) -> int:
        """The revision of the store that the view shows."""
        return self._inner.revision

    @overload
    def value(self, key: Key, default: None = None) -> bytes | None: ...
    @overload
    def value[T](self, key: Key, default: T) -> bytes | T: ...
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
        iterator = BlockingIterator(self._runner, self._inner._iter_states())
        # Keep the view from being garbage collected, and thereby stopped, while the iterator is in use.
        retain(self, as_long_as=iterator)
        return iterator

    changes.__doc__ = AsyncView.changes.__doc__


def schedule_view_restarts(runner: CoroutineRunner) -> None:
    """Allow the views of a reopened client to restart."""
    for view in list(_views.values()):
        if view._runner is runner:
            view._schedule_restart()


@atexit.register
def _stop_callbacks_at_exit() -> None:
    """Stop all callbacks before interpreter shutdown. The views keep running, for other exit handlers.

    Python kills daemon threads at arbitrary points during shutdown, which can crash extension modules.
    """
    join_tasks_briefly(
        [task for view in list(_views.values()) for task in view._inner_without_fork_check._stop_callbacks()]
    )


def _restart_views_after_fork() -> None:
    for view in list(_views.values()):
        view._after_fork()


# NB: This is registered after the imported modules' handlers, so their threads and sockets are reset first.
register_fork_callback(_restart_views_after_fork)
