"""Secrets that a node loads again when their files change, without a restart.

Rules:

- Files are compared by their content, so their times and the way they are replaced don't matter.
- A change counts once the files have stopped changing. So a file that is half written isn't loaded.
- If the new files can't be used, the node logs why, keeps what it has, and tries again. They may become
  usable without another change: a certificate may not be valid yet.
- A pipe can only be read once. It is loaded at the start, and isn't compared.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Generic, TypeVar

from raftkv.base.logs import get_logger

logger = get_logger(__name__)

T = TypeVar("T")

_POLL_INTERVAL_S = 0.5


class ReloadableSecret(ABC, Generic[T]):
    """A secret that is loaded from files, and reloaded when they change. ``current`` is the latest."""

    def __init__(self, what: str, paths: Sequence[Path]) -> None:
        """Loads the files, or raises ``ValueError``. ``what`` names them in the log."""
        self._description = what
        self._paths = paths
        self._loaded_contents = self._polled_contents = self._read_files()
        # This is the last failure that was logged.
        self._last_error = ""
        self._reload_requested = asyncio.Event()
        self.current = self._load()

    @abstractmethod
    def _load(self) -> T:
        """Loads the files, possibly in a thread. Raises ``ValueError`` with a reason in one line."""

    @abstractmethod
    def _activate(self, loaded: T) -> None:
        """Makes ``loaded`` the ``current`` secret, and logs that."""

    def _should_defer_activation(self, loaded: T) -> bool:
        """Whether it is too early to use ``loaded``."""
        return False

    def request_reload(self) -> None:
        """Makes ``watch_files`` load the files now, whether they have changed or not (SIGHUP)."""
        self._reload_requested.set()

    async def watch_files(self) -> None:
        """Reloads the files whenever they change, until cancelled."""
        while True:
            await self.reload_if_changed()
            with suppress(TimeoutError):
                async with asyncio.timeout(_POLL_INTERVAL_S):
                    await self._reload_requested.wait()

    async def reload_if_changed(self) -> None:
        """Reloads the files if they have changed, and have stayed the same since the previous call."""
        is_asked = self._reload_requested.is_set()
        self._reload_requested.clear()
        before, self._polled_contents = self._polled_contents, await asyncio.to_thread(self._read_files)
        if self._polled_contents != before or is_asked:
            self._last_error = ""
        if not is_asked and (
            self._polled_contents == self._loaded_contents or self._polled_contents != before
        ):
            return
        try:
            loaded = await asyncio.to_thread(self._load)
        except ValueError as error:
            if str(error) != self._last_error:
                logger.error(
                    f"Can't load the new {self._description}, keeping the old ones", reason=str(error)
                )
            self._last_error = str(error)
            return
        is_at_rest = await asyncio.to_thread(self._read_files) == self._polled_contents
        if is_at_rest and (is_asked or not self._should_defer_activation(loaded)):
            self._loaded_contents = self._polled_contents
            self._activate(loaded)

    def _read_files(self) -> list[bytes | None]:
        return [_try_read_file(path) for path in self._paths]


def _try_read_file(path: Path) -> bytes | None:
    try:
        return None if path.is_fifo() else path.read_bytes()
    except OSError:
        return None
