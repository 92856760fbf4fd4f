"""Stops a node whose data directory or current log segment was deleted, moved or replaced.

Writes to an open file succeed even after it is unlinked, so the node would otherwise acknowledge entries that
are missing after a restart. The check runs on a dedicated thread, so that it neither slows down writes nor
waits behind other work.

This monitor also recreates a missing ``LOCK`` file. ``corruption.py`` handles other missing files.
"""

import asyncio

from raftkv.base.logs import get_logger
from raftkv.errors import FatalNodeError
from raftkv.server.environment import IoThread, NodeContext
from raftkv.storage.datadir import renew_data_dir_lock
from raftkv.storage.files import FileLock
from raftkv.storage.wal import Wal

logger = get_logger(__name__)

_INTERVAL_S = 1.0


class DataDirMonitor:
    """Periodically checks that the open log segment and ``LOCK`` are still in the data directory."""

    def __init__(self, context: NodeContext, wal: Wal, lock: FileLock, io_thread: IoThread) -> None:
        self._driver = context.driver
        self._directory = context.config.data_dir
        self._wal = wal
        self._lock = lock
        self._io_thread = io_thread

    async def run(self) -> None:
        while True:
            await asyncio.sleep(_INTERVAL_S)
            try:
                await self._io_thread.run(self._check_wal_and_renew_lock)
            except OSError as error:
                logger.warning("Can't check the data directory, retrying", reason=str(error))
            except FatalNodeError as error:
                self._driver.fail(error)
                return

    def _check_wal_and_renew_lock(self) -> None:
        # Check the log first, to avoid recreating LOCK in a directory that is being removed.
        self._wal.check_files_not_replaced()
        renew_data_dir_lock(self._lock, self._directory)
