"""Decides which warnings of a continuous backup are shown: a new cause at once, a known one each minute."""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Callable

_REPEAT_INTERVAL_S = 60.0


class WarningThrottle:
    """Shows warnings, but suppresses those whose cause was shown in the last minute. It is thread-safe."""

    def __init__(self, show: Callable[[str], None], clock: Callable[[], float] = time.monotonic) -> None:
        self._show = show
        self._clock = clock
        self._shown_s: dict[tuple[str, str], float] = {}
        self._lock = threading.Lock()

    def warn(self, topic: str, text: str) -> None:
        # Names of objects, durations and ids of requests differ each time, though the cause is the same.
        key = (topic, re.sub(r"[\w.-]*\d[\w.-]*", "", text))
        now_s = self._clock()
        with self._lock:
            self._shown_s = {
                each: at_s for each, at_s in self._shown_s.items() if now_s - at_s < _REPEAT_INTERVAL_S
            }
            if key in self._shown_s:
                return
            self._shown_s[key] = now_s
        self._show(text)

    def reset_topic(self, topic: str) -> None:
        """Show the next warning about ``topic`` at once, whatever its cause."""
        with self._lock:
            self._shown_s = {key: at_s for key, at_s in self._shown_s.items() if key[0] != topic}
