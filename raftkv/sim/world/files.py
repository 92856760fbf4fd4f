"""A file system in memory that fails, loses and tears data as real ones may, below the real storage code.

Appended bytes are only in the page cache until ``sync``, and names until ``sync_directory``.

- ``kill`` ends the process: the page cache survives.
- ``crash`` cuts the power: each 512-byte sector of unsynced data is there or reads as zeros, and the file may
  end anywhere after its synced size. Zeros may follow if space was allocated in advance.
- A failed ``sync`` marks its pages clean (ext4, XFS): they can be read until the power fails, but no later
  sync writes them.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from io import BytesIO
from pathlib import Path
from random import Random

from raftkv.storage.files import DiskUsage, LockHeldError

SECTOR_BYTES = 512

# This is the size of a disk.
TOTAL_BYTES = 64 << 20

# At most this much is allocated in advance, which is enough to have an effect.
MAX_PREALLOCATED_BYTES = 3 * SECTOR_BYTES + 100


class PowerCut(BaseException):
    """The power fails before the current call has any effect.

    This is no ``Exception``, so that the storage code can't handle it.
    """


class TornWriteMode(Enum):
    """What a power cut leaves of unsynced data."""

    LOST = "lost"
    KEPT = "kept"

    # Some sectors survive, and the others are zeros.
    SECTORS = "sectors"

    # The beginning survives, up to any byte.
    CUT = "cut"

    # Some sectors survive, and the file is cut, too.
    BOTH = "both"


@dataclass(eq=False, slots=True)
class Inode:
    # Reads return the cached data.
    cached: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)

    # The next sync writes these ranges.
    dirty: list[tuple[int, int]] = field(default_factory=list)
    synced_bytes: int = 0

    # This many zeros at the end were allocated in advance. They are invisible while the file is open.
    preallocated_bytes: int = 0

    # The file is at least this long, with zeros that need no space.
    extended_bytes: int = 0
    durable_extended_bytes: int = 0

    # The file's synced data was damaged.
    is_corrupt: bool = False

    # This much space is allocated without content.
    empty_bytes: int = 0

    # This process has the file open.
    writer: int | None = None

    @property
    def content(self) -> bytes:
        return bytes(self.cached).ljust(self.extended_bytes, b"\0")

    @property
    def durable_content(self) -> bytes:
        return bytes(self.durable).ljust(self.durable_extended_bytes, b"\0")

    def write_back(self, ranges: list[tuple[int, int]]) -> None:
        for start, end in ranges:
            self.durable.extend(bytes(max(0, end - len(self.durable))))
            self.durable[start:end] = self.cached[start:end]

    def crash(self, tear: TornWriteMode, random: Random) -> None:
        before = len(self.durable)
        # The size of the file reaches the disk independently of its data.
        if tear in (TornWriteMode.KEPT, TornWriteMode.CUT):
            self.durable_extended_bytes = self.extended_bytes
        self.extended_bytes = self.durable_extended_bytes
        if tear is TornWriteMode.KEPT:
            self.write_back(self.dirty)
        elif tear is not TornWriteMode.LOST:
            sectors = [sector for start, end in self.dirty for sector in split_into_sectors(start, end)]
            if tear is not TornWriteMode.CUT:
                sectors = [sector for sector in sectors if random.random() < 0.5]
            self.write_back(sectors)
            if tear is TornWriteMode.SECTORS:
                self.durable.extend(bytes(max(0, len(self.cached) - len(self.durable))))
            else:
                cut = random.randint(before, max(before, len(self.durable)))
                if self.preallocated_bytes or self.extended_bytes:
                    # The file's size was durable before, so no sector is cut.
                    cut = max(before, cut - cut % SECTOR_BYTES)
                del self.durable[cut:]
        self.cached = bytearray(self.durable)
        self.dirty = []


def split_into_sectors(start: int, end: int) -> list[tuple[int, int]]:
    """Returns the range [start, end), split at the file's sectors."""
    starts = [start, *range(start - start % SECTOR_BYTES + SECTOR_BYTES, end, SECTOR_BYTES)]
    return list(zip(starts, [*starts[1:], end], strict=True))


def _raise_if_errno(error: int) -> None:
    if error:
        raise OSError(error, os.strerror(error))


class SimFile:
    """Implements ``storage.files.AppendFile``. It can't be used after the end of its process."""

    def __init__(self, files: SimFileSystem, inode: Inode) -> None:
        self._files = files
        self._inode = inode
        self._process = inode.writer = files.process_number
        self._closed = False

    def append(self, data: bytes) -> None:
        self._begin_operation()
        files = self._files
        inode = self._inode
        error = files.next_write_errno() or files.get_space_errno(len(data))
        if error:
            data = data[: files.random.randint(0, min(len(data), files.free_bytes))]
            inode.preallocated_bytes = 0

            # Within a file's size, a write fails between two blocks.
            if inode.extended_bytes:
                data = data[: max(0, len(data) - (len(inode.cached) + len(data)) % SECTOR_BYTES)]
        if data:
            inode.dirty.append((len(inode.cached), len(inode.cached) + len(data)))
            inode.cached += data
        _raise_if_errno(error)

    def sync(self) -> None:
        self._begin_operation()
        self._files.sync_calls += 1
        inode = self._inode

        # The pages are clean even if the sync fails.
        dirty, inode.dirty = inode.dirty, []
        _raise_if_errno(self._files.next_sync_errno())
        inode.write_back(dirty)

        # The file may have been shortened.
        del inode.durable[len(inode.cached) :]
        inode.synced_bytes, inode.durable_extended_bytes = len(inode.durable), inode.extended_bytes

    def resize(self, file_bytes: int) -> None:
        self._begin_operation()
        self._inode.extended_bytes = file_bytes
        self._inode.preallocated_bytes = 0

    def rewind(self, size_bytes: int) -> None:
        self._begin_operation()
        inode = self._inode
        del inode.cached[size_bytes:]
        inode.dirty = [(start, min(end, size_bytes)) for start, end in inode.dirty if start < size_bytes]

    def close(self) -> None:
        """Closes the file. Space that was allocated in advance is freed, but not durably."""
        self._closed = True
        self._inode.writer = None

    def _begin_operation(self) -> None:
        if self._closed or self._process != self._files.process_number:
            raise AssertionError("a file was used after it was closed, or after its process had ended")
        self._files.count_down_to_power_cut()


class SimReadFile:
    """Implements ``storage.files.ReadableFile``. Data that is appended while it is open can be read."""

    def __init__(self, files: SimFileSystem, inode: Inode) -> None:
        self._files = files
        self._inode = inode
        self._offset = 0

    def read(self, size_bytes: int) -> bytes:
        self._files.maybe_fail_read()
        data = bytes(self._inode.cached[self._offset : self._offset + size_bytes])
        self._offset += len(data)
        return data

    def close(self) -> None:
        pass


class SimFileLock:
    def __init__(self, locked: set[Path], path: Path) -> None:
        self._locked = locked
        self._path = path

    def renew(self) -> None:
        pass

    def release(self) -> None:
        self._locked.discard(self._path)


class SimFileSystem:
    """Implements ``storage.files.FileSystem`` for one server."""

    def __init__(self, random: Random, on_names: Callable[[set[str], set[str]], None] | None = None) -> None:
        """``on_names`` is called after each ``sync_directory`` with all names, and those of new files."""
        self.random = random
        self._on_directory_synced = on_names
        self.sync_calls = 0

        # This is the number of processes that have ended.
        self.process_number = 0

        # The power fails after this many further changes of files. -1 means that it never fails.
        self.calls_until_power_cut = -1

        # This many of the next syncs, writes and reads fail.
        self.fail_syncs = 0
        self.fail_writes = 0
        self.fail_reads = 0

        # The server's files may use this much space. Another program may use the rest.
        self._limit_bytes = TOTAL_BYTES
        self.total_bytes = TOTAL_BYTES
        self.was_filled = False
        self._is_shrunk = False

        # ``lose_last_segment`` has removed this segment.
        self._missing_segment: Path | None = None

        # The directory has this file id.
        self._directory_id = object()

        # The current process has lost its directory or the segment that it has open.
        self.has_lost_open_file = False

        # This file was created again while it was open. A real file would mix the data of both writers.
        self.doubly_opened_path: Path | None = None
        self._locked: set[Path] = set()
        self._names: dict[Path, Inode] = {}
        self._durable_names: dict[Path, Inode] = {}

        # For each change of names that isn't synced yet, ``_unsynced_names`` has all names after that change.
        self._unsynced_names: list[dict[Path, Inode]] = []

    # -- faults --------------------------------------------------------------------------------------------

    def kill(self) -> None:
        """Ends the process. The page cache survives."""
        self.process_number += 1
        self.calls_until_power_cut = -1
        self._locked.clear()
        self.has_lost_open_file = False
        for inode in {inode for names in self._possible_directory_states() for inode in names.values()}:
            inode.cached.extend(bytes(inode.preallocated_bytes))
            inode.preallocated_bytes = 0

    def crash(self, tear: TornWriteMode) -> None:
        """Cuts the power. Any number of the unsynced changes of names survives."""
        self._names = dict(self.random.choice([self._durable_names, *self._unsynced_names]))
        self._durable_names = dict(self._names)
        self._unsynced_names = []
        for inode in self._names.values():
            inode.crash(tear, self.random)
        self.kill()

    def _possible_directory_states(self) -> list[dict[Path, Inode]]:
        """Returns the current names, and the names that a crash may restore."""
        return [self._names, self._durable_names, *self._unsynced_names]

    def copy_durable_files(self) -> dict[Path, bytes]:
        """Returns a backup of the disk, with what is durable now."""
        return {path: inode.durable_content for path, inode in self._durable_names.items()}

    def replace_all_files(self, copy: Mapping[Path, bytes]) -> None:
        """Replaces the disk by one with the content ``copy``. No process may be running."""
        self._names = {}
        self._durable_names = {}
        self._unsynced_names = []
        self._missing_segment = None
        for path, content in copy.items():
            self.put_durable_file(path, content)

    def put_durable_file(self, path: Path, content: bytes) -> None:
        """Replaces a file durably, without the faults of the disk."""
        inode = Inode(bytearray(content), bytearray(content), synced_bytes=len(content))
        for names in self._possible_directory_states():
            names[path] = inode

    def flip_bit(self, suffix: str | None = None) -> str:
        """Flips a synced bit of a segment or a snapshot, and returns a description of the place.

        It chooses a file with ``suffix`` if there is one.
        """
        suffix = suffix or self.random.choice((".log", ".snap"))
        durable = [path for path, inode in self._durable_names.items() if inode.synced_bytes]
        paths = sorted(path for path in durable if path.suffix == suffix)
        if suffix == ".snap" and self.random.random() < 0.8:
            # The newest snapshot is preferred, because the others are rarely read.
            paths = paths[-1:]
        path = self.random.choice(paths or [path for path in durable if path.suffix == ".log"])
        at = self.random.randrange(self._durable_names[path].synced_bytes)
        return self.flip_bit_at(path, at, self.random.randrange(8))

    def flip_bit_at(self, path: Path, at: int, bit: int) -> str:
        """Flips a bit of the synced byte ``at``, and returns a description of the place."""
        inode = self._durable_names[path]
        inode.is_corrupt = True
        inode.durable[at] ^= 1 << bit
        inode.cached[at] ^= 1 << bit
        return f"bit {bit} of byte {at} of {path.name}"

    @property
    def last_segment(self) -> tuple[Path, int]:
        """The newest segment, and how many of its bytes are synced."""
        segments = [path for path in self._durable_names if path.suffix == ".log"]
        assert segments, "a node has run, but no segment of its log is durable"
        path = max(segments)
        return path, self._durable_names[path].synced_bytes

    def lose_file_tail(self, path: Path, at: int, *, leaves_zeros: bool = False) -> None:
        """Loses a file's data from the synced byte ``at`` on. No process may be running."""
        content = self._get_inode(path).content
        self.put_durable_file(path, content[:at].ljust(len(content) if leaves_zeros else 0, b"\0"))
        self._get_inode(path).is_corrupt = True

    def lose_last_segment(self) -> None:
        """Removes the newest segment."""
        self._missing_segment, _ = self.last_segment
        for names in self._possible_directory_states():
            names.pop(self._missing_segment, None)

    def lose_open_segment(self, copy: Mapping[Path, bytes] | None = None) -> None:
        """Removes the newest segment while a process writes it, or replaces it by the one in ``copy``."""
        self.has_lost_open_file = True
        path, _ = self.last_segment
        if copy is None:
            self.lose_last_segment()
        else:
            self.put_durable_file(path, copy[path])
            self._get_inode(path).is_corrupt = True

    def move_to_new_directory(self) -> None:
        """Replaces the directory of a running process by another one, which has the same files."""
        self.has_lost_open_file = True
        self._directory_id = object()

    @property
    def has_corruption(self) -> bool:
        """Whether a file is damaged that exists, or may exist again after a crash."""
        return any(map(self._find_corrupt_files, self._possible_directory_states()))

    def list_corrupt_files(self) -> list[str]:
        """Returns the damaged segments and snapshots that a new process would find."""
        return self._find_corrupt_files(self._names)

    def _find_corrupt_files(self, names: dict[Path, Inode]) -> list[str]:
        """Returns the damaged segments and snapshots among ``names``.

        Renamed files are no longer used, so they don't count. A missing segment counts until a repair has
        created a later segment.
        """
        paths = [path for path, inode in names.items() if inode.is_corrupt]
        if self._missing_segment and all(
            path < self._missing_segment for path in names if path.suffix == ".log"
        ):
            paths.append(self._missing_segment)
        return sorted(path.name for path in paths if path.suffix in (".log", ".snap"))

    def clear_faults(self) -> None:
        """Ends all faults."""
        self.fail_syncs = self.fail_writes = self.fail_reads = 0
        self.calls_until_power_cut = -1
        self.restore_free_space()

    def count_down_to_power_cut(self) -> None:
        """Raises ``PowerCut`` if the countdown has ended. Called before each change."""
        if self.calls_until_power_cut > 0:
            self.calls_until_power_cut -= 1
        elif self.calls_until_power_cut == 0:
            self.calls_until_power_cut = -1
            raise PowerCut

    def maybe_fail_read(self) -> None:
        if self.fail_reads:
            self.fail_reads -= 1
            _raise_if_errno(errno.EIO)

    def fill_disk(self, free_bytes: int) -> None:
        """Lets another program use all space except ``free_bytes``."""
        self._limit_bytes = self._used_bytes + free_bytes
        self.was_filled = True

    def shrink_disk(self, free_bytes: int) -> None:
        """Makes the disk so small that it has ``free_bytes`` beside the server's data. It has no reserve."""
        for names in self._possible_directory_states():
            for path in [path for path, inode in names.items() if inode.empty_bytes]:
                del names[path]
        self.fill_disk(free_bytes)
        self._is_shrunk = True

    def restore_free_space(self) -> None:
        self._limit_bytes = TOTAL_BYTES
        self._is_shrunk = False

    @property
    def is_filled(self) -> bool:
        return self._limit_bytes < TOTAL_BYTES

    @property
    def free_bytes(self) -> int:
        return max(0, self._limit_bytes - self._used_bytes) if self.is_filled else self.total_bytes

    @property
    def _used_bytes(self) -> int:
        return sum(len(inode.cached) + inode.empty_bytes for inode in self._names.values())

    def get_space_errno(self, size_bytes: int) -> int:
        return errno.ENOSPC if self.is_filled and size_bytes > self.free_bytes else 0

    def next_write_errno(self) -> int:
        if self.fail_writes:
            self.fail_writes -= 1
            return errno.EIO
        return 0

    def next_sync_errno(self) -> int:
        if self.fail_syncs:
            self.fail_syncs -= 1
            return errno.EIO
        return 0

    # -- storage.files.FileSystem -------------------------------------------------------------------------------

    def make_directory(self, path: Path) -> None:
        pass

    def list_directory(self, directory: Path) -> list[str]:
        # Parts are faster to compare than paths.
        parts = directory.parts
        return sorted(path.name for path in self._names if path.parts[:-1] == parts)

    def file_id(self, path: Path) -> object | None:
        if path in self._names:
            return self._names[path]

        # Directories aren't stored. Of the names that are asked for, only theirs have no suffix.
        return None if path.suffix else self._directory_id

    def read(self, path: Path) -> bytes:
        self.maybe_fail_read()
        return self._get_inode(path).content

    def open(self, path: Path) -> SimReadFile:
        return SimReadFile(self, self._get_inode(path))

    def drop_page_cache(self, path: Path) -> None:
        pass

    def open_without_faults(self, path: Path) -> BytesIO:
        """Opens a file for a check, without faults."""
        return BytesIO(self._get_inode(path).cached)

    def create(self, path: Path, *, ahead_bytes: int = 0) -> SimFile:
        self.count_down_to_power_cut()
        if path in self._names and self._names[path].writer == self.process_number:
            self.doubly_opened_path = path
        inode = Inode(preallocated_bytes=min(ahead_bytes, MAX_PREALLOCATED_BYTES))
        self._update_directory({**self._names, path: inode})
        return SimFile(self, inode)

    def rename(self, old: Path, new: Path) -> None:
        self.count_down_to_power_cut()
        names = dict(self._names)
        names[new] = names.pop(old)
        self._update_directory(names)

    def rewrite(self, path: Path, data: bytes) -> SimFile:
        self.count_down_to_power_cut()
        inode = self._get_inode(path)
        if len(inode.cached) > len(data):
            inode.extended_bytes = max(inode.extended_bytes, len(inode.cached))
        inode.cached[:] = data
        inode.dirty = [(0, len(data))]
        return SimFile(self, inode)

    def disk_usage(self, path: Path) -> DiskUsage:
        return DiskUsage(self.free_bytes, self._limit_bytes if self._is_shrunk else self.total_bytes)

    def size_bytes(self, path: Path) -> int:
        inode = self._get_inode(path)
        return max(len(inode.cached), inode.extended_bytes, inode.empty_bytes)

    def allocate(self, path: Path, size_bytes: int) -> None:
        _raise_if_errno(self.next_write_errno() or self.get_space_errno(size_bytes))
        self._update_directory({**self._names, path: Inode(empty_bytes=size_bytes)})

    def unlink(self, path: Path) -> None:
        self.count_down_to_power_cut()
        self._update_directory({p: inode for p, inode in self._names.items() if p != path})

    def sync_directory(self, path: Path) -> None:
        self.count_down_to_power_cut()
        self.sync_calls += 1
        before, self._durable_names, self._unsynced_names = self._durable_names, dict(self._names), []
        if self._on_directory_synced is not None:
            new = {each.name for each, inode in self._names.items() if before.get(each) is not inode}
            self._on_directory_synced({each.name for each in self._names}, new)

    def lock(self, path: Path) -> SimFileLock:
        if path in self._locked:
            raise LockHeldError("1")
        self._locked.add(path)
        return SimFileLock(self._locked, path)

    def random_bytes(self, size_bytes: int) -> bytes:
        return self.random.randbytes(size_bytes)

    def _get_inode(self, path: Path) -> Inode:
        if path not in self._names:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
        return self._names[path]

    def _update_directory(self, names: dict[Path, Inode]) -> None:
        self._names = names
        self._unsynced_names.append(names)
