"""One process's own count of each visitor's requests, which ``rate_limit`` uses while the cluster fails."""

import os
import threading
from collections import OrderedDict
from collections.abc import Hashable
from dataclasses import dataclass

# Beyond this, the least recently seen visitor is forgotten. That many take about 10 MB.
MAX_WINDOWS = 20_000


@dataclass(slots=True)
class _Window:
    ends_at_s: float
    permit_count: int = 0
    # Whether the cluster is unaware of some of the permits.
    has_local_permits: bool = False


class LocalRateLimiter:
    """Fixed windows by key, in bounded memory. Thread-safe. ``now_s`` is a monotonic time."""

    def __init__(self) -> None:
        # Ordered from the least to the most recently used.
        self._windows: OrderedDict[Hashable, _Window] = OrderedDict()
        # One lock per process id, because a lock inherited through a fork may never be released.
        self._locks_by_pid: dict[int, threading.Lock] = {}

    def try_acquire(
        self, key: Hashable, rate: int, per_s: float, now_s: float, *, is_granted_by_cluster: bool
    ) -> float | None:
        """Take a permit and return None, or else return the seconds until the window ends.

        The cluster's permits count too, so that neither the start nor the end of an outage gives a new
        allowance. But its windows begin at other times, so it is only overruled if it has missed permits.
        """
        with self._get_lock():
            window = self._windows.get(key)
            if window is None or window.ends_at_s <= now_s:
                window = _Window(now_s + per_s)
            self._store(key, window, now_s)
            window.has_local_permits |= not is_granted_by_cluster and window.permit_count < rate
            if window.permit_count >= rate and (window.has_local_permits or not is_granted_by_cluster):
                return window.ends_at_s - now_s
            window.permit_count += 1
            return None

    def exhaust(self, key: Hashable, rate: int, remaining_s: float, now_s: float) -> None:
        """Record that all ``rate`` permits are taken for the next ``remaining_s``."""
        with self._get_lock():
            self._store(key, _Window(now_s + remaining_s, rate), now_s)

    def _get_lock(self) -> threading.Lock:
        return self._locks_by_pid.setdefault(os.getpid(), threading.Lock())

    def _store(self, key: Hashable, window: _Window, now_s: float) -> None:
        windows = self._windows
        windows[key] = window
        windows.move_to_end(key)
        while windows and (len(windows) > MAX_WINDOWS or next(iter(windows.values())).ends_at_s <= now_s):
            windows.popitem(last=False)
