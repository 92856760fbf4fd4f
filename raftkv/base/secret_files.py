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

_POLL_S = 0.5


class SecretFiles(ABC, Generic[T]):
    """A secret that is loaded from files, and reloaded when they change. ``current`` is the latest."""

    def __init__(self, what: str, paths: Sequence[Path]) -> None:
        """Loads the files, or raises ``ValueError``. ``what`` names them in the log."""
        self._what = what
        self._paths = paths
        self._loaded = self._seen = self._read()
        # This is the last failure that was logged.
        self._failure = ""
        self._asked = asyncio.Event()
        self.current = self._load()

    @abstractmethod
    def _load(self) -> T:
        """Loads the files, possibly in a thread. Raises ``ValueError`` with a reason in one line."""

    @abstractmethod
    def _use(self, loaded: T) -> None:
        """Makes ``loaded`` the ``current`` secret, and logs that."""

    def _must_wait(self, loaded: T) -> bool:
        """Whether it is too early to use ``loaded``."""
        return False

    def reload(self) -> None:
        """Makes ``follow`` load the files now, whether they have changed or not (SIGHUP)."""
        self._asked.set()

    async def follow(self) -> None:
        """Reloads the files whenever they change, until cancelled."""
        while True:
            await self.look()
            with suppress(TimeoutError):
                async with asyncio.timeout(_POLL_S):
                    await self._asked.wait()

    async def look(self) -> None:
        """Reloads the files if they have changed, and have stayed the same since the previous call."""
        is_asked = self._asked.is_set()
        self._asked.clear()
        before, self._seen = self._seen, await asyncio.to_thread(self._read)
        if self._seen != before or is_asked:
            self._failure = ""
        if not is_asked and (self._seen == self._loaded or self._seen != before):
            return
        try:
            loaded = await asyncio.to_thread(self._load)
        except ValueError as error:
            if str(error) != self._failure:
                logger.error(f"Can't load the new {self._what}, keeping the old ones", reason=str(error))
            self._failure = str(error)
            return
        is_at_rest = await asyncio.to_thread(self._read) == self._seen
        if is_at_rest and (is_asked or not self._must_wait(loaded)):
            self._loaded = self._seen
            self._use(loaded)

    def _read(self) -> list[bytes | None]:
        return [_content(path) for path in self._paths]


def _content(path: Path) -> bytes | None:
    try:
        return None if path.is_fifo() else path.read_bytes()
    except OSError:
        return None
