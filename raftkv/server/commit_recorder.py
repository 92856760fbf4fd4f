"""Stores the commit index lazily: at intervals while it advances, and at shutdown.

No write waits for that, because the file (``storage/commit_index.py``) has a thread of its own. An idle node
doesn't touch the disk. A failure doesn't stop the node, because the stored index only stays too low.
"""

import asyncio
from contextlib import suppress
from functools import partial

from raftkv.base.logs import get_logger
from raftkv.consensus.types import DurableCommit
from raftkv.errors import FatalNodeError
from raftkv.server.bootstrap.startup import StartupState
from raftkv.server.environment import IoThread, NodeContext
from raftkv.storage.commit_index import write_commit_index

logger = get_logger(__name__)

# How long a hung disk may delay the shutdown.
_CLOSE_TIMEOUT_S = 1.0


class CommitIndexRecorder:
    """Keeps the ``COMMIT_INDEX`` file close to the node's commit index."""

    def __init__(self, context: NodeContext, startup_state: StartupState, io_thread: IoThread) -> None:
        self._node = context.replica.node
        self._directory = context.config.data_dir
        self._owner = context.identity.file_header_ids
        self._files = startup_state.files
        self._wal = startup_state.wal
        self._io_thread = io_thread
        # The index that a restart would know to be committed, from the file or from a snapshot.
        self._stored_index = self._node.known_commit_index
        self._is_failing = False

    async def run(self, interval_s: float) -> None:
        while True:
            await asyncio.sleep(interval_s)
            await self._store_if_advanced()

    async def close(self) -> None:
        """Store the final commit index, and stop the thread."""
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                    await self._store_if_advanced()
        finally:
            self._io_thread.close()

    async def _store_if_advanced(self) -> None:
        commit = self._node.durable_commit
        if commit is None or commit.entry.index <= self._stored_index:
            return
        try:
            await self._io_thread.run(partial(self._write, commit))
        except FatalNodeError:
            # The directory is no longer this node's, which ``monitors/data_dir.py`` reports.
            return
        except OSError as error:
            if not self._is_failing:
                logger.warning("Can't store the commit index, retrying", reason=str(error))
            self._is_failing = True
        else:
            self._stored_index = commit.entry.index
            self._is_failing = False

    def _write(self, commit: DurableCommit) -> None:
        # Don't write to a directory that is being removed, or that has another log by now.
        self._wal.check_files_not_replaced()
        write_commit_index(self._files, self._directory, self._owner, commit)
