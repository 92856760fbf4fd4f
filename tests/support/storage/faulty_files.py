"""Extensions of the simulator's file system that count writes and syncs, and inject faults."""

import errno
from collections.abc import Iterable
from pathlib import Path
from random import Random

from raftkv.sim.world.files import SimFileSystem, TornWriteMode, split_into_sectors

__all__ = ["FaultyFileSystem", "TornWriteMode", "split_into_sectors"]


class FaultyFileSystem(SimFileSystem):
    """A file system that fails the write ``fail_write_at`` and the sync ``fail_sync_at``.

    Calls are numbered from 1, and the counters reset when the process dies. -1 disables a fault.
    """

    def __init__(self, seed: int = 0) -> None:
        super().__init__(Random(seed))
        self.writes = self.syncs = 0
        self.fail_write_at = self.fail_sync_at = -1
        self.write_errno = errno.EFBIG  # not ENOSPC, because a full disk isn't fatal
        self.sync_errno = errno.EIO
        self.is_full = False  # fail all writes, regardless of the free space

    @property
    def paths(self) -> Iterable[Path]:
        return self._directory

    def on_process_death(self) -> None:
        super().on_process_death()
        self.writes = self.syncs = 0
        self.fail_write_at = self.fail_sync_at = -1

    def clear_faults(self) -> None:
        super().clear_faults()
        self.is_full = False

    def copy_durable_files(self) -> FaultyFileSystem:
        """Return a copy of this file system in which all files are durable."""
        other = FaultyFileSystem()
        for path in self.paths:
            other.put_durable_file(path, self.read(path))
        return other

    def consume_write_errno(self) -> int:
        self.writes += 1
        if self.writes == self.fail_write_at:
            return self.write_errno
        return errno.ENOSPC if self.is_full else super().consume_write_errno()

    def consume_sync_errno(self) -> int:
        self.syncs += 1
        return self.sync_errno if self.syncs == self.fail_sync_at else super().consume_sync_errno()


class FullUntilUnlinkFileSystem(FaultyFileSystem):
    """A file system that stops being full when a file, such as a segment, is removed."""

    def unlink(self, path: Path) -> None:
        super().unlink(path)
        self.is_full = False
