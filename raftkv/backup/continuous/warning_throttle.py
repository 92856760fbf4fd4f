"""Rate limiting for the warnings of a continuous backup."""

import re
import threading
import time
from collections.abc import Callable

_REPEAT_INTERVAL_S = 60.0


class WarningThrottle:
    """A thread-safe filter that shows a new warning immediately, and repeats it at most once a minute.

    Each topic, such as a group's name, is throttled separately.
    """

    def __init__(self, show: Callable[[str], None], clock: Callable[[], float] = time.monotonic) -> None:
        self._show = show
        self._clock = clock
        # When each warning was last shown, by topic and normalized text.
        self._shown_at_s: dict[tuple[str, str], float] = {}
        self._lock = threading.Lock()

    def warn(self, topic: str, text: str) -> None:
        # Ignore words that contain digits, because object names, durations and request ids vary even if the
        # cause is the same.
        key = (topic, re.sub(r"[\w.-]*\d[\w.-]*", "", text))
        now_s = self._clock()
        with self._lock:
            self._shown_at_s = {
                recent_key: shown_at_s
                for recent_key, shown_at_s in self._shown_at_s.items()
                if now_s - shown_at_s < _REPEAT_INTERVAL_S
            }
            if key in self._shown_at_s:
                return
            self._shown_at_s[key] = now_s
        self._show(text)

    def reset_topic(self, topic: str) -> None:
        """Clear the history of ``topic``, so that its next warning is shown even if it is a repeat."""
        with self._lock:
            self._shown_at_s = {
                (shown_topic, text): shown_at_s
                for (shown_topic, text), shown_at_s in self._shown_at_s.items()
                if shown_topic != topic
            }
