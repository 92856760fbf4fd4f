"""Hot reloading of secrets, such as certificates and tokens, when their files change.

- Files are compared by content, so neither their timestamps nor the way they are replaced matter.
- Unless a reload is requested, a change is loaded only once two polls agree, to avoid partly written files.
- If the new files are unusable, the node logs the reason, keeps the current secret, and retries. The files
  may become usable without changing, for example if a certificate isn't valid yet.
- A pipe can only be read once, so it is loaded at startup and excluded from the comparison.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from raftkv.base.logs import get_logger

logger = get_logger(__name__)


_POLL_INTERVAL_S = 0.5


class ReloadableSecret[T](
    ABC,
):
    """A secret that is loaded from files, and reloaded when they change. ``current`` is the active value."""

    def __init__(self, description: str, paths: Sequence[Path]) -> None:
        """Load the files, or raise ``ValueError``. ``description`` names them in logs and metrics."""
        self.description = description
        # Whether the files differ from ``current`` and are unusable, so that a restart would fail.
        self.has_reload_failed = False
        self._paths = paths
        # The files' contents when ``current`` was loaded, and at the latest poll.
        self._loaded_contents = self._polled_contents = self._read_files()
        # Keeps retries from logging the same error again. Empty if the next error must be logged.
        self._last_logged_error = ""
        self._reload_requested = asyncio.Event()
        self.current = self._load()

    @abstractmethod
    def _load(self) -> T:
        """Load the files, or raise ``ValueError`` with a one-line reason. May run in a worker thread."""

    @abstractmethod
    def _activate(self, loaded: T) -> None:
        """Make ``loaded`` the ``current`` secret, and log the change."""

    def _should_defer_activation(self, loaded: T) -> bool:
        """Return whether it is too early to use ``loaded``. If so, the next poll loads the files again."""
        return False

    def request_reload(self) -> None:
        """Make ``watch_files`` reload the files now, even if they haven't changed (for SIGHUP)."""
        self._reload_requested.set()

    async def watch_files(self) -> None:
        """Reload the files whenever they change, until cancelled."""
        while True:
            await self.reload_if_changed()
            with suppress(TimeoutError):
                async with asyncio.timeout(_POLL_INTERVAL_S):
                    await self._reload_requested.wait()

    async def reload_if_changed(self) -> None:
        """Reload the files on request, or if they have changed and been stable since the previous call."""
        is_forced = self._reload_requested.is_set()
        self._reload_requested.clear()
        previous_contents = self._polled_contents
        self._polled_contents = await asyncio.to_thread(self._read_files)
        is_still_changing = self._polled_contents != previous_contents
        if is_still_changing or is_forced:
            self._last_logged_error = ""
        is_already_loaded = self._polled_contents == self._loaded_contents
        if is_already_loaded and self.has_reload_failed:
            self.has_reload_failed = False
            logger.info(f"The files of the {self.description} are back to those in use")
        if not is_forced and (is_already_loaded or is_still_changing):
            return
        try:
            loaded = await asyncio.to_thread(self._load)
        except ValueError as error:
            if str(error) != self._last_logged_error:
                logger.error(
                    f"Can't load the new {self.description}, keeping the old ones", reason=str(error)
                )
            self._last_logged_error = str(error)
            self.has_reload_failed = True
            return
        self.has_reload_failed = False
        # The files may have changed again while they were being loaded.
        is_stable = await asyncio.to_thread(self._read_files) == self._polled_contents
        if is_stable and (is_forced or not self._should_defer_activation(loaded)):
            self._loaded_contents = self._polled_contents
            self._activate(loaded)

    def _read_files(self) -> list[bytes | None]:
        return [_try_read_file(path) for path in self._paths]


def _try_read_file(path: Path) -> bytes | None:
    """Return the file's contents, or None if it is unreadable or a pipe."""
    try:
        return None if path.is_fifo() else path.read_bytes()
    except OSError:
        return None
