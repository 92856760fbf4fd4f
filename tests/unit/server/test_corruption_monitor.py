"""Tests for the corruption monitor's removal of quarantined log segments."""

import asyncio
import errno
import os
from pathlib import Path

from raftkv.server.monitors.corruption import CorruptionMonitor
from raftkv.storage.segment import format_segment_name
from raftkv.storage.snapshot_files import QUARANTINE_SUFFIX
from tests.support.server.standalone_node import SnapshotFaultFileSystem, standalone_node
from tests.support.virtual_time import advance


class UnlinkFailingFiles(SnapshotFaultFileSystem):
    """Fails to delete quarantined files while ``refuses`` is set."""

    refuses = True

    def unlink(self, path: Path) -> None:
        if self.refuses and path.suffix == QUARANTINE_SUFFIX:
            raise OSError(errno.EBUSY, os.strerror(errno.EBUSY))
        super().unlink(path)


async def test_failed_removal_of_quarantined_segment_is_retried_by_later_scrub(tmp_path: Path) -> None:
    files = UnlinkFailingFiles()
    async with standalone_node(tmp_path, files, scrub_interval_s=1.0) as node:
        replaced = tmp_path / (format_segment_name(1, 1) + QUARANTINE_SUFFIX)
        replaced.touch()
        monitor = CorruptionMonitor(node.core, node.startup_state, node.snapshots, node.worker)
        scrubbing = asyncio.create_task(monitor.run())
        try:
            await advance(2_500)
            assert monitor.status()["scrubs"] == 2
            assert replaced.name in node.list_files("*")
            files.refuses = False
            await advance(1_000)
            assert replaced.name not in node.list_files("*")
        finally:
            scrubbing.cancel()
