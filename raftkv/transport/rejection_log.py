"""Rate limiting for log messages about rejected connections, which the remote end retries every second."""

import asyncio
from collections.abc import Hashable

_MAX_TRACKED_REJECTIONS = 256
_INTERVAL_S = 60.0


class RejectionLogThrottle:
    """Allows one log message per minute for each combination of remote address and reason.

    When ``_MAX_TRACKED_REJECTIONS`` is reached, all combinations are forgotten, so some may be logged sooner.
    """

    def __init__(self) -> None:
        self._logged_at_s: dict[Hashable, float] = {}

    def try_take_log_slot(self, remote: str | None, reason: Hashable) -> bool:
        """Return whether to log this rejection now. If so, record it as logged."""
        now_s = asyncio.get_running_loop().time()
        key = (remote, reason)
        if now_s - self._logged_at_s.get(key, float("-inf")) < _INTERVAL_S:
            return False
        if len(self._logged_at_s) >= _MAX_TRACKED_REJECTIONS:
            self._logged_at_s.clear()
        self._logged_at_s[key] = now_s
        return True
