"""Idempotency keys that a client generates, so that it can retry writes.

Nodes store them separately, and delete each key as soon as the client confirms that it has the response; the
next key does that (see ``kv/idempotency/numbers.py``).
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from contextlib import AbstractContextManager

from raftkv.client.forks import notify_after_fork
from raftkv.client.native import native_lock
from raftkv.kv.commands.commands import MAX_SPAN
from raftkv.kv.idempotency.numbers import MAX_RETRY_MS, numbered_key

MAX_RETRY_S = MAX_RETRY_MS / 1000
"""How long after the first attempt a write may be sent again with such a key."""


def _draw_id() -> str:
    return secrets.token_hex(16)


class WriteKeys:
    """Numbers the writes of one client. Threads may share it."""

    def __init__(self, draw_id: Callable[[], str] = _draw_id) -> None:
        """``draw_id`` returns 32 random hexadecimal digits, different for each client and process."""
        self.max_retry_s = MAX_RETRY_S
        self._draw_id = draw_id
        # The lock is reentrant, because a signal handler may write, too.
        self._lock = native_lock()
        self._begin()
        notify_after_fork(self)

    def _begin(self) -> None:
        self._client = self._draw_id()
        self._next = 1
        # ``_open`` has the numbers of the writes that may still be sent again, in ascending order.
        self._open: dict[int, None] = {}

    def after_fork(self) -> None:
        """The child process needs a new id: the parent continues with its own numbers."""
        # Another thread may have held the old lock during the fork.
        self._lock = native_lock()
        self._begin()

    def one(self) -> AbstractContextManager[str]:
        """Returns a context manager with the key for one write. The key must not be sent after the block."""
        with self._lock:
            # If one write hangs and thousands have overtaken it, continue under a new client id.
            if self._next - self._lowest_unsettled >= MAX_SPAN:
                self._begin()
            client, number = self._client, self._next
            self._next += 1
            self._open[number] = None
            return _OpenKey(numbered_key(client, number, self._lowest_unsettled), self, client, number)

    def settle(self, client: str, number: int) -> None:
        """Records that a write will never be sent again."""
        with self._lock:
            if client == self._client:
                del self._open[number]

    @property
    def _lowest_unsettled(self) -> int:
        """The lowest number that isn't settled yet."""
        return next(iter(self._open), self._next)


class _OpenKey:
    """Settles a key at the end of a block. It is a class because a generator would slow down each write."""

    __slots__ = ("_client", "_key", "_keys", "_number")

    def __init__(self, key: str, keys: WriteKeys, client: str, number: int) -> None:
        self._key, self._keys, self._client, self._number = key, keys, client, number

    def __enter__(self) -> str:
        return self._key

    def __exit__(self, *_: object) -> None:
        self._keys.settle(self._client, self._number)
