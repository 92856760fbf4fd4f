"""Stops a node whose data directory or current log file was deleted, moved or replaced.

Writes to an open file succeed even if it has lost its name, so the node would acknowledge what its next start
can't find. The check runs in a thread of its own: it adds nothing to a write, and waits for no other work.
``LOCK`` is created again here, and other missing files are left to ``corruption.py``.
"""

from __future__ import annotations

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
    def __init__(self, core: NodeContext, wal: Wal, lock: FileLock, worker: IoThread) -> None:
        self._driver = core.driver
        self._directory = core.config.data_dir
        self._wal = wal
        self._lock = lock
        self._worker = worker

    async def run(self) -> None:
        while True:
            await asyncio.sleep(_INTERVAL_S)
            try:
                await self._worker.run(self._check_wal_and_lock)
            except OSError as error:
                logger.warning("Can't check the data directory, retrying", reason=str(error))
            except FatalNodeError as error:
                self._driver.fail(error)
                return

    def _check_wal_and_lock(self) -> None:
        # The log comes first, so that no LOCK is created in a directory that is being removed.
        self._wal.check_files_not_replaced()
        renew_data_dir_lock(self._lock, self._directory)
