"""Idempotency keys that a client generates, so that it can retry writes.

Nodes store them separately, and delete each key as soon as the client confirms that it has the response; the
next key does that (see ``state_machine/idempotency/numbered_keys.py``).

Copies of a process from a memory snapshot have the same client id, and nothing tells them so. But they don't
use the same numbers: a write skips a random count of numbers, unless it overlaps with another one. Nodes then
reject the writes of the copy that is behind, which goes on under a new id (decision 121).
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from math import inf

from raftkv.client.forks import SNAPSHOT_PAUSE_S, register_fork_listener
from raftkv.client.native import create_native_lock
from raftkv.errors import IdempotencyKeyReleased
from raftkv.state_machine.commands.commands import MAX_SEQ_WINDOW
from raftkv.state_machine.idempotency.numbered_keys import MAX_RETRY_MS, MAX_SEQ, format_numbered_key

MAX_RETRY_S = MAX_RETRY_MS / 1000
"""How long after the first attempt a write may be sent again with such a key."""

# After a pause, a write skips up to 2**36 numbers. An id lasts for about 29,000 such writes.
_GAP_BITS = 36

# Other writes skip fewer, so that a busy client keeps its id for about 30 million writes. Nodes forget an
# unused id after ten minutes, and then no longer reject the late copies of its writes.
_MAX_SHORT_GAP = 1 << 26

# A suspected snapshot leads to a new id at most this often, so that slow writes don't fill the nodes' table.
_MIN_ID_RESET_INTERVAL_S = 60.0


def _random_gap() -> int:
    return secrets.randbits(_GAP_BITS)


def _now_s() -> float:
    """Reads the wall clock, because the monotonic clock may stand still while a process is saved."""
    return time.time()


def _random_client_id() -> str:
    return secrets.token_hex(16)


class IdempotencyKeyGenerator:
    """Numbers the writes of one client. Threads may share it."""

    def __init__(
        self,
        draw_id: Callable[[], str] = _random_client_id,
        draw_gap: Callable[[], int] = _random_gap,
        now_s: Callable[[], float] = _now_s,
    ) -> None:
        """``draw_id`` returns 32 random hexadecimal digits, and ``draw_gap`` how many numbers to skip."""
        self.max_retry_s = MAX_RETRY_S
        self._draw_id = draw_id
        self._draw_gap = draw_gap
        self._now_s = now_s
        self._client_id = ""
        self._next_number = 1
        # ``_pending_numbers`` has the numbers of the writes that may still be sent again, in ascending order.
        self._pending_numbers: dict[int, None] = {}
        self._clone_suspected_at_s = -inf
        self.after_fork()
        register_fork_listener(self)

    def after_fork(self) -> None:
        """The child process needs a new id: the parent continues with its own numbers."""
        # The lock is reentrant, because a signal handler may write, too.
        self._lock = create_native_lock()
        # This is when the last write began. With ``-inf``, the next write draws a new id.
        self._last_used_s = -inf

    def allocate_key(self) -> AbstractContextManager[str]:
        """Returns a context manager with the key for one write. The key must not be sent after the block."""
        with self._lock:
            now_s = self._now_s()
            pause_s = abs(now_s - self._last_used_s)
            self._last_used_s = now_s
            if not self._pending_numbers:
                gap = self._draw_gap()
                self._next_number += gap if pause_s >= SNAPSHOT_PAUSE_S else gap % _MAX_SHORT_GAP
                needs_id = False
            elif (
                pause_s >= SNAPSHOT_PAUSE_S
                and abs(now_s - self._clone_suspected_at_s) >= _MIN_ID_RESET_INTERVAL_S
            ):
                # No numbers can be skipped while a write is open, so copies would go on with the same ones.
                self._clone_suspected_at_s = now_s
                needs_id = True
            else:
                # One write may hang while thousands overtake it.
                needs_id = self._next_number - next(iter(self._pending_numbers)) >= MAX_SEQ_WINDOW

            # After a long pause, a new id costs the nodes little, and spares copies a rejection.
            if needs_id or pause_s >= MAX_RETRY_S or self._next_number > MAX_SEQ:
                self._client_id = self._draw_id()
                self._next_number = 1
                self._pending_numbers = {}
            client = self._client_id
            number = self._next_number
            self._next_number += 1
            self._pending_numbers[number] = None
            return _PendingKey(
                format_numbered_key(client, number, next(iter(self._pending_numbers))), self, client, number
            )

    def release_key(self, client: str, number: int, *, is_shared: bool) -> None:
        """Records that a write will never be sent again, and whether another process has used its id."""
        with self._lock:
            if client == self._client_id:
                del self._pending_numbers[number]
                if is_shared:
                    self._last_used_s = -inf


class _PendingKey:
    """Settles a key at the end of a block. It is a class because a generator would slow down each write."""

    __slots__ = ("_client_id", "_generator", "_key", "_number")

    def __init__(self, key: str, keys: IdempotencyKeyGenerator, client: str, number: int) -> None:
        self._key = key
        self._generator = keys
        self._client_id = client
        self._number = number

    def __enter__(self) -> str:
        return self._key

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # This process hasn't released the key of an open write, so a copy of it has.
        self._generator.release_key(self._client_id, self._number, is_shared=kind is IdempotencyKeyReleased)
