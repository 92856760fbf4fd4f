"""The retention period of a continuous backup, which is stored in the backup's bucket.

Objects are never overwritten, so each setting is an empty object named ``retention-GENERATION-MS.raftkv``.
GENERATION increases with each new setting, and MS is the retention in milliseconds. The highest generation
wins. If two concurrent settings have the same generation, the longer retention wins. Processes that share a
bucket see a change in their next listing.
"""

import re
import threading
from collections.abc import Callable, Iterable
from typing import NamedTuple

from raftkv.backup.continuous.bucket import BackupBucket
from raftkv.backup.continuous.catalog import is_backup_object
from raftkv.backup.errors import DestinationFull
from raftkv.base.text import format_duration_in_words

DEFAULT_RETENTION_MS = 7 * 86_400_000

_NAME_PATTERN = re.compile(r"retention-([0-9]+)-([0-9]+)\.raftkv")


class _RetentionSetting(NamedTuple):
    """A retention setting. The field order matters, because the greatest tuple takes precedence."""

    generation: int
    duration_ms: int

    @property
    def object_name(self) -> str:
        return f"retention-{self.generation}-{self.duration_ms}.raftkv"


class RetentionPeriodTracker:
    """Chooses, stores and tracks a bucket's retention period.

    The callbacks ``inform`` and ``warn`` show status messages and warnings to the operator. Only
    ``refresh_from_listing`` may be called from a second thread.
    """

    def __init__(
        self, bucket: BackupBucket, inform: Callable[[str], None], warn: Callable[[str], None]
    ) -> None:
        self._bucket = bucket
        self._inform = inform
        self._warn = warn
        # The setting in effect, which may not be stored yet.
        self._current_setting: _RetentionSetting | None = None
        # The settings in the latest listing of the bucket.
        self._stored_settings: set[_RetentionSetting] = set()
        self._lock = threading.Lock()

    @property
    def duration_ms(self) -> int | None:
        """The retention period, or None if it is unknown, in which case nothing may expire."""
        return None if self._current_setting is None else self._current_setting.duration_ms

    def initialize(self, requested_s: float | None) -> None:
        """Choose, store and report the retention at startup.

        ``requested_s`` is the value of ``--retain``, if given. Raises ``BackupError``.
        """
        listing = self._bucket.list_object_sizes()
        self._stored_settings = _parse_settings(listing)
        previous = max(self._stored_settings, default=None)
        if requested_s is not None:
            self._current_setting = _RetentionSetting(
                generation=previous.generation + 1 if previous else 1, duration_ms=round(requested_s * 1000)
            )
            source = "--retain"
            if previous and previous.duration_ms != self._current_setting.duration_ms:
                source += f", previously {format_duration_in_words(previous.duration_ms)}"
        elif previous:
            self._current_setting = previous
            source = "stored with the backup"
        elif not any(map(is_backup_object, listing)):
            # Only a new backup gets the default. In an existing one, it could delete restore points.
            self._current_setting = _RetentionSetting(generation=0, duration_ms=DEFAULT_RETENTION_MS)
            source = "the default"
        else:
            self._warn(
                f"{self._bucket.url} has no stored retention, so nothing expires and the backup keeps "
                "growing. Restart this command with a retention, such as --retain 7d"
            )
            return
        self.save()
        self._report_setting(self._current_setting, source)

    def refresh_from_listing(self, object_names: Iterable[str]) -> None:
        """Adopt a newer setting if the bucket's listing contains one."""
        with self._lock:
            self._stored_settings = _parse_settings(object_names)
            newest = max(self._stored_settings, default=None)
            if newest and (self._current_setting is None or newest > self._current_setting):
                if newest.duration_ms != self.duration_ms:
                    self._report_setting(newest, "changed by another backup process")
                self._current_setting = newest

    def save(self) -> None:
        """Store the setting if the last listing lacked it, and delete older ones. Raises ``BackupError``."""
        current = self._current_setting
        if current is None:
            return
        try:
            if current not in self._stored_settings:
                self._bucket.create(current.object_name, b"")
        except DestinationFull as error:
            # The backup must keep running, because a shorter retention is the way to free space. The next
            # call retries the write.
            self._warn(f"the retention applies, but isn't stored yet: {error}. Trying again")
            return
        self._bucket.delete([setting.object_name for setting in self._stored_settings if setting < current])

    def _report_setting(self, setting: _RetentionSetting, source: str) -> None:
        duration = format_duration_in_words(setting.duration_ms)
        self._inform(f"Retention: {duration} ({source}). Older restore points are deleted")


def _parse_settings(object_names: Iterable[str]) -> set[_RetentionSetting]:
    return {
        _RetentionSetting(int(match[1]), int(match[2]))
        for name in object_names
        if (match := _NAME_PATTERN.fullmatch(name))
    }
