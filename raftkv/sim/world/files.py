"""An in-memory file system that injects I/O errors, data loss and torn writes under the real storage code.

Appended data exists only in the page cache until ``sync``. Likewise, creating, renaming or removing a file
isn't durable until ``sync_directory``.

- The page cache survives the death of the process (``on_process_death``).
- In a power loss (``lose_power``), each 512-byte sector of unsynced data either survives or reads as zeros,
  and the file may end anywhere after its synced size. Preallocated space may add trailing zeros.
- A failed ``sync`` marks the dirty pages as clean, as on ext4 and XFS. They stay readable until a power loss,
  but no later sync writes them.

For example, a file has 1,200 bytes, of which 400 are synced. After a power loss, each of the ranges 400-512,
512-1,024 and 1,024-1,200 may be zeros, and the file may have any size from 400 to 1,200.
"""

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

DEFAULT_DISK_BYTES = 64 << 20

# Cap on preallocation. A few sectors and a partial one are enough to leave trailing zeros for recovery.
MAX_PREALLOCATED_BYTES = 3 * SECTOR_BYTES + 100

# The value of ``calls_until_power_cut`` while no power cut is scheduled.
_NO_POWER_CUT = -1

# Bit flips prefer the newest snapshot, because the others are rarely read.
_NEWEST_SNAPSHOT_PROBABILITY = 0.8


class PowerCut(BaseException):
    """A simulated power loss, raised before the current call has any effect.

    It derives from ``BaseException`` so that the storage code's error handlers don't catch it.
    """


class TornWriteMode(Enum):
    """How much unsynced data survives a power loss."""

    LOST = "lost"
    KEPT = "kept"

    # Some sectors survive, and the others are zeros.
    RANDOM_SECTORS = "sectors"

    # A prefix survives, which may end at any byte.
    TRUNCATED = "cut"

    # Some sectors survive, and the file is also truncated.
    RANDOM_SECTORS_AND_TRUNCATED = "both"


@dataclass(eq=False, slots=True)
class Inode:
    """The contents of one file, both in the page cache and on disk.

    A file can be larger than its data in three ways. Each is stored as a number, instead of as actual zeros:

    - ``preallocated_bytes``: zeros written ahead of the data by ``create``. Only recovery needs to see them,
      so they are appended to the contents when the process dies.
    - ``padded_size``: the size set by ``resize``, as with ftruncate. The padding uses no disk space.
    - ``placeholder_bytes``: the disk space of a file that ``allocate`` creates without any content.
    """

    # The page cache's contents, which reads return.
    cached: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)

    # The [start, end) ranges that the next sync writes.
    dirty_ranges: list[tuple[int, int]] = field(default_factory=list)
    # The size of ``durable`` after the last successful sync.
    synced_bytes: int = 0

    preallocated_bytes: int = 0
    padded_size: int = 0
    durable_padded_size: int = 0
    placeholder_bytes: int = 0

    # Whether a fault has corrupted synced data.
    is_corrupt: bool = False

    # The ``process_number`` of the process that opened the file for writing. Closing the file clears it.
    writer_process_number: int | None = None

    @property
    def content(self) -> bytes:
        return bytes(self.cached).ljust(self.padded_size, b"\0")

    @property
    def durable_content(self) -> bytes:
        return bytes(self.durable).ljust(self.durable_padded_size, b"\0")

    def write_back(self, ranges: list[tuple[int, int]]) -> None:
        """Copy the [start, end) ``ranges`` from the page cache to the disk."""
        for start, end in ranges:
            self._grow_durable_to(end)
            self.durable[start:end] = self.cached[start:end]

    def lose_power(self, mode: TornWriteMode, random: Random) -> None:
        """Simulate a power loss: persist the dirty data that ``mode`` lets survive, and drop the rest."""
        durable_size = len(self.durable)
        # The size of the file reaches the disk independently of its data.
        if mode in (TornWriteMode.KEPT, TornWriteMode.TRUNCATED):
            self.durable_padded_size = self.padded_size
        self.padded_size = self.durable_padded_size
        match mode:
            case TornWriteMode.LOST:
                pass
            case TornWriteMode.KEPT:
                self.write_back(self.dirty_ranges)
            case TornWriteMode.RANDOM_SECTORS:
                self._write_back_random_sectors(random)
                self._grow_durable_to(len(self.cached))
            case TornWriteMode.TRUNCATED:
                self.write_back(self._dirty_sectors)
                self._truncate_randomly(random, min_size=durable_size)
            case TornWriteMode.RANDOM_SECTORS_AND_TRUNCATED:
                self._write_back_random_sectors(random)
                self._truncate_randomly(random, min_size=durable_size)
        self.cached = bytearray(self.durable)
        self.dirty_ranges = []

    @property
    def _dirty_sectors(self) -> list[tuple[int, int]]:
        return [sector for start, end in self.dirty_ranges for sector in split_into_sectors(start, end)]

    def _write_back_random_sectors(self, random: Random) -> None:
        self.write_back([sector for sector in self._dirty_sectors if random.random() < 0.5])

    def _grow_durable_to(self, size_bytes: int) -> None:
        """Append zeros to the data on disk if it is shorter than ``size_bytes``."""
        self.durable.extend(_zero_bytes(max(0, size_bytes - len(self.durable))))

    def _truncate_randomly(self, random: Random, min_size: int) -> None:
        new_size = random.randint(min_size, max(min_size, len(self.durable)))
        if self.preallocated_bytes or self.padded_size:
            # The file size was already durable, so data is lost only in whole sectors.
            new_size = max(min_size, new_size - new_size % SECTOR_BYTES)
        del self.durable[new_size:]


def split_into_sectors(start: int, end: int) -> list[tuple[int, int]]:
    """Split the range [start, end) at sector boundaries."""
    next_sector_start = start - start % SECTOR_BYTES + SECTOR_BYTES
    starts = [start, *range(next_sector_start, end, SECTOR_BYTES)]
    return list(zip(starts, [*starts[1:], end], strict=True))


def _zero_bytes(count: int) -> bytes:
    return bytes(count)


def _raise_if_errno(error_number: int) -> None:
    """Raise ``OSError`` for ``error_number``, unless it is 0, which means success."""
    if error_number:
        raise OSError(error_number, os.strerror(error_number))


class SimAppendFile:
    """Implements ``storage.files.AppendFile``. Unusable once the process that opened it has died."""

    def __init__(self, files: SimFileSystem, inode: Inode) -> None:
        self._files = files
        self._inode = inode
        self._process_number = files.process_number
        inode.writer_process_number = files.process_number
        self._closed = False

    def append(self, data: bytes) -> None:
        self._begin_operation()
        files = self._files
        inode = self._inode
        # EIO if a failure was injected, ENOSPC if the disk is full, and otherwise 0.
        error_number = files.consume_write_errno() or files.errno_if_disk_full(len(data))
        if error_number:
            # A failed write may still write a prefix of the data.
            data = data[: files.random.randint(0, min(len(data), files.free_bytes))]
            inode.preallocated_bytes = 0

            # Within an already extended file, a partial write ends at a sector boundary.
            if inode.padded_size:
                partial_sector_bytes = (len(inode.cached) + len(data)) % SECTOR_BYTES
                data = data[: max(0, len(data) - partial_sector_bytes)]
        if data:
            inode.dirty_ranges.append((len(inode.cached), len(inode.cached) + len(data)))
            inode.cached += data
        _raise_if_errno(error_number)

    def sync(self) -> None:
        self._begin_operation()
        self._files.sync_calls += 1
        inode = self._inode

        # The pages are marked clean even if the sync fails.
        dirty, inode.dirty_ranges = inode.dirty_ranges, []
        _raise_if_errno(self._files.consume_sync_errno())
        inode.write_back(dirty)

        # The file may have been shortened.
        del inode.durable[len(inode.cached) :]
        inode.synced_bytes = len(inode.durable)
        inode.durable_padded_size = inode.padded_size

    def resize(self, file_bytes: int) -> None:
        self._begin_operation()
        self._inode.padded_size = file_bytes
        self._inode.preallocated_bytes = 0

    def rewind(self, size_bytes: int) -> None:
        """Move the append position back to ``size_bytes``, and drop the data after it."""
        self._begin_operation()
        inode = self._inode
        del inode.cached[size_bytes:]
        inode.dirty_ranges = [
            (start, min(end, size_bytes)) for start, end in inode.dirty_ranges if start < size_bytes
        ]

    def close(self) -> None:
        """Close the file. Preallocated space is released, but not durably."""
        self._closed = True
        self._inode.writer_process_number = None

    def _begin_operation(self) -> None:
        if self._closed or self._process_number != self._files.process_number:
            raise AssertionError("a file was used after it was closed, or after its process had ended")
        self._files.count_down_to_power_cut()


class SimReadableFile:
    """Implements ``storage.files.SeekableFile``. Data that is appended while it is open can be read."""

    def __init__(self, files: SimFileSystem, inode: Inode) -> None:
        self._files = files
        self._inode = inode
        self._offset = 0

    def read(self, size_bytes: int) -> bytes:
        self._files.maybe_fail_read()
        data = bytes(self._inode.cached[self._offset : self._offset + size_bytes])
        self._offset += len(data)
        return data

    def seek(self, offset: int) -> None:
        self._offset = offset

    def close(self) -> None:
        pass


class SimFileLock:
    """Implements ``storage.files.FileLock`` as an entry in the file system's set of locked paths."""

    def __init__(self, locked_paths: set[Path], path: Path) -> None:
        self._locked_paths = locked_paths
        self._path = path

    def reacquire_if_replaced(self) -> None:
        pass

    def release(self) -> None:
        self._locked_paths.discard(self._path)


class SimFileSystem:
    """Implements ``storage.files.FileSystem`` for one server."""

    def __init__(
        self, random: Random, on_directory_synced: Callable[[set[str], set[str]], None] | None = None
    ) -> None:
        """Create an empty file system.

        After every ``sync_directory``, ``on_directory_synced`` is called with the names of all files and the
        names of the newly durable files.
        """
        self.random = random
        self._on_directory_synced = on_directory_synced
        self.sync_calls = 0

        # Identifies the current process. Incremented whenever a process dies.
        self.process_number = 0

        # The number of mutating calls that remain before ``PowerCut`` is raised.
        self.calls_until_power_cut = _NO_POWER_CUT

        # The numbers of upcoming syncs, writes and reads that fail with EIO.
        self.syncs_to_fail = 0
        self.writes_to_fail = 0
        self.reads_to_fail = 0

        # The space available to the server's files. Another program may be using the rest of the disk.
        self._space_limit_bytes = DEFAULT_DISK_BYTES
        # The disk size that ``disk_usage`` reports, unless the disk is shrunk.
        self.total_bytes = DEFAULT_DISK_BYTES
        self.was_space_ever_limited = False
        self._is_shrunk = False

        # The log segment (a ``.log`` file) that ``lose_last_segment`` removed.
        self._missing_segment: Path | None = None

        # The value that ``file_id`` returns for the directory.
        self._directory_id = object()

        # Whether the running process's directory or open segment was removed or replaced.
        self.has_lost_open_file = False

        # The path of a file that was created again while still open, or None. That is a bug in the storage
        # code: a real file would mix both writers' data.
        self.doubly_opened_path: Path | None = None
        self._locked_paths: set[Path] = set()
        self._directory: dict[Path, Inode] = {}
        self._durable_directory: dict[Path, Inode] = {}

        # The complete directory state after each unsynced directory change, oldest first.
        self._unsynced_directory_states: list[dict[Path, Inode]] = []

    # -- faults --------------------------------------------------------------------------------------------

    def on_process_death(self) -> None:
        """Simulate process death, which the page cache survives."""
        self.process_number += 1
        self.calls_until_power_cut = _NO_POWER_CUT
        self._locked_paths.clear()
        self.has_lost_open_file = False
        inodes = {inode for directory in self._possible_directory_states() for inode in directory.values()}
        for inode in inodes:
            inode.cached.extend(_zero_bytes(inode.preallocated_bytes))
            inode.preallocated_bytes = 0

    def lose_power(self, mode: TornWriteMode) -> None:
        """Simulate a power loss. A random prefix of the unsynced directory changes survives."""
        self._directory = dict(
            self.random.choice([self._durable_directory, *self._unsynced_directory_states])
        )
        self._durable_directory = dict(self._directory)
        self._unsynced_directory_states = []
        for inode in self._directory.values():
            inode.lose_power(mode, self.random)
        self.on_process_death()

    def _possible_directory_states(self) -> list[dict[Path, Inode]]:
        """Return the current directory state, and every state that a crash could revert to."""
        return [self._directory, self._durable_directory, *self._unsynced_directory_states]

    def copy_durable_files(self) -> dict[Path, bytes]:
        """Return a copy of the disk's durable contents."""
        return {path: inode.durable_content for path, inode in self._durable_directory.items()}

    def replace_all_files(self, contents: Mapping[Path, bytes]) -> None:
        """Replace the whole disk with ``contents``. No process may be running."""
        self._directory = {}
        self._durable_directory = {}
        self._unsynced_directory_states = []
        self._missing_segment = None
        for path, content in contents.items():
            self.put_durable_file(path, content)

    def put_durable_file(self, path: Path, content: bytes) -> None:
        """Create or replace a file durably, bypassing fault injection."""
        inode = Inode(bytearray(content), bytearray(content), synced_bytes=len(content))
        for directory in self._possible_directory_states():
            directory[path] = inode

    def flip_random_bit(self, suffix: str | None = None) -> str:
        """Flip a random synced bit in a log segment or snapshot, and return a description of its location.

        ``suffix`` selects the file type: ".log", ".snap", or None for a random one. If no such file has
        synced data, a log segment is used.
        """
        suffix = suffix or self.random.choice((".log", ".snap"))
        synced_paths = [path for path, inode in self._durable_directory.items() if inode.synced_bytes]
        paths = sorted(path for path in synced_paths if path.suffix == suffix)
        if suffix == ".snap" and self.random.random() < _NEWEST_SNAPSHOT_PROBABILITY:
            paths = paths[-1:]
        path = self.random.choice(paths or [path for path in synced_paths if path.suffix == ".log"])
        offset = self.random.randrange(self._durable_directory[path].synced_bytes)
        return self.flip_bit_at(path, offset, self.random.randrange(8))

    def flip_bit_at(self, path: Path, offset: int, bit: int) -> str:
        """Flip a bit in the synced byte at ``offset``, and return a description of its location."""
        inode = self._durable_directory[path]
        inode.is_corrupt = True
        inode.durable[offset] ^= 1 << bit
        inode.cached[offset] ^= 1 << bit
        return f"bit {bit} of byte {offset} of {path.name}"

    @property
    def last_segment_path_and_size(self) -> tuple[Path, int]:
        """The path and synced size of the newest log segment."""
        segments = [path for path in self._durable_directory if path.suffix == ".log"]
        assert segments, "a node has run, but no segment of its log is durable"
        path = max(segments)
        return path, self._durable_directory[path].synced_bytes

    def lose_file_tail(self, path: Path, offset: int, *, leaves_zeros: bool = False) -> None:
        """Truncate or zero a file from the synced byte at ``offset`` onward. No process may be running."""
        content = self._get_inode(path).content
        remaining = content[:offset]
        if leaves_zeros:
            remaining = remaining.ljust(len(content), b"\0")
        self.put_durable_file(path, remaining)
        self._get_inode(path).is_corrupt = True

    def lose_last_segment(self) -> None:
        """Remove the newest log segment."""
        self._missing_segment, _ = self.last_segment_path_and_size
        for directory in self._possible_directory_states():
            directory.pop(self._missing_segment, None)

    def lose_open_segment(self, disk_copy: Mapping[Path, bytes] | None = None) -> None:
        """Remove the segment that the process is writing, or replace it with its version in ``disk_copy``."""
        self.has_lost_open_file = True
        path, _ = self.last_segment_path_and_size
        if disk_copy is None:
            self.lose_last_segment()
        else:
            self.put_durable_file(path, disk_copy[path])
            self._get_inode(path).is_corrupt = True

    def replace_directory_with_copy(self) -> None:
        """Swap a running process's directory for a different directory with the same files."""
        self.has_lost_open_file = True
        self._directory_id = object()

    @property
    def has_corruption(self) -> bool:
        """Whether a corrupt file exists, or could reappear after a crash."""
        return any(map(self._find_corrupt_files, self._possible_directory_states()))

    def list_corrupt_files(self) -> list[str]:
        """Return the names of the corrupt segments and snapshots that a new process would find."""
        return self._find_corrupt_files(self._directory)

    def _find_corrupt_files(self, directory: dict[Path, Inode]) -> list[str]:
        """Return the names of the corrupt segments and snapshots in ``directory``.

        Quarantined (renamed) files don't count, because they are no longer used. A missing segment counts
        until a repair has created a later segment.
        """
        paths = [path for path, inode in directory.items() if inode.is_corrupt]
        if self._missing_segment and all(
            path < self._missing_segment for path in directory if path.suffix == ".log"
        ):
            paths.append(self._missing_segment)
        return sorted(path.name for path in paths if path.suffix in (".log", ".snap"))

    def clear_faults(self) -> None:
        """Cancel pending I/O errors and power cuts, and restore the free space."""
        self.syncs_to_fail = self.writes_to_fail = self.reads_to_fail = 0
        self.calls_until_power_cut = _NO_POWER_CUT
        self.restore_free_space()

    def count_down_to_power_cut(self) -> None:
        """Count a mutating call before it takes effect, and raise ``PowerCut`` if one is due."""
        if self.calls_until_power_cut > 0:
            self.calls_until_power_cut -= 1
        elif self.calls_until_power_cut == 0:
            self.calls_until_power_cut = _NO_POWER_CUT
            raise PowerCut

    def maybe_fail_read(self) -> None:
        if self.reads_to_fail:
            self.reads_to_fail -= 1
            _raise_if_errno(errno.EIO)

    def fill_disk(self, free_bytes: int) -> None:
        """Simulate another program using all disk space except ``free_bytes``."""
        self._space_limit_bytes = self._used_bytes + free_bytes
        self.was_space_ever_limited = True

    def shrink_disk(self, free_bytes: int) -> None:
        """Shrink the disk to the server's data plus ``free_bytes``, and drop space reserved by ``allocate``.

        Unlike ``fill_disk``, this also reduces the total size that ``disk_usage`` reports.
        """
        for directory in self._possible_directory_states():
            for path in [path for path, inode in directory.items() if inode.placeholder_bytes]:
                del directory[path]
        self.fill_disk(free_bytes)
        self._is_shrunk = True

    def restore_free_space(self) -> None:
        self._space_limit_bytes = DEFAULT_DISK_BYTES
        self._is_shrunk = False

    @property
    def is_space_limited(self) -> bool:
        """Whether ``fill_disk`` or ``shrink_disk`` currently limits the space. If not, it never runs out."""
        return self._space_limit_bytes < DEFAULT_DISK_BYTES

    @property
    def free_bytes(self) -> int:
        return (
            max(0, self._space_limit_bytes - self._used_bytes) if self.is_space_limited else self.total_bytes
        )

    @property
    def _used_bytes(self) -> int:
        return sum(len(inode.cached) + inode.placeholder_bytes for inode in self._directory.values())

    def errno_if_disk_full(self, size_bytes: int) -> int:
        """Return ENOSPC if ``size_bytes`` don't fit on the disk, otherwise 0."""
        return errno.ENOSPC if self.is_space_limited and size_bytes > self.free_bytes else 0

    def consume_write_errno(self) -> int:
        """Consume one injected write failure and return its errno, or return 0 if there is none."""
        if self.writes_to_fail:
            self.writes_to_fail -= 1
            return errno.EIO
        return 0

    def consume_sync_errno(self) -> int:
        """Consume one injected sync failure and return its errno, or return 0 if there is none."""
        if self.syncs_to_fail:
            self.syncs_to_fail -= 1
            return errno.EIO
        return 0

    # -- storage.files.FileSystem --------------------------------------------------------------------------

    def make_directory(self, path: Path) -> None:
        pass

    def list_directory(self, directory: Path) -> list[str]:
        # Comparing ``parts`` is faster than comparing paths.
        parts = directory.parts
        return sorted(path.name for path in self._directory if path.parts[:-1] == parts)

    def file_id(self, path: Path) -> object | None:
        if path in self._directory:
            return self._directory[path]

        # Directories aren't stored. Among the paths that callers pass, only directories lack a suffix.
        return None if path.suffix else self._directory_id

    def read(self, path: Path) -> bytes:
        self.maybe_fail_read()
        return self._get_inode(path).content

    def open(self, path: Path) -> SimReadableFile:
        return SimReadableFile(self, self._get_inode(path))

    def drop_page_cache(self, path: Path) -> None:
        pass

    def open_without_faults(self, path: Path) -> BytesIO:
        """Open a file for an invariant check, bypassing fault injection."""
        return BytesIO(self._get_inode(path).cached)

    def create(self, path: Path, *, preallocate_bytes: int = 0) -> SimAppendFile:
        self.count_down_to_power_cut()
        if path in self._directory and self._directory[path].writer_process_number == self.process_number:
            self.doubly_opened_path = path
        inode = Inode(preallocated_bytes=min(preallocate_bytes, MAX_PREALLOCATED_BYTES))
        self._update_directory({**self._directory, path: inode})
        return SimAppendFile(self, inode)

    def rename(self, old: Path, new: Path) -> None:
        self.count_down_to_power_cut()
        directory = dict(self._directory)
        directory[new] = directory.pop(old)
        self._update_directory(directory)

    def open_and_overwrite(self, path: Path, data: bytes) -> SimAppendFile:
        """Overwrite a file from its start without shrinking it, and open it for appending after ``data``."""
        self.count_down_to_power_cut()
        inode = self._get_inode(path)
        if len(inode.cached) > len(data):
            inode.padded_size = max(inode.padded_size, len(inode.cached))
        inode.cached[:] = data
        inode.dirty_ranges = [(0, len(data))]
        return SimAppendFile(self, inode)

    def disk_usage(self, path: Path) -> DiskUsage:
        return DiskUsage(self.free_bytes, self._space_limit_bytes if self._is_shrunk else self.total_bytes)

    def size_bytes(self, path: Path) -> int:
        inode = self._get_inode(path)
        return max(len(inode.cached), inode.padded_size, inode.placeholder_bytes)

    def allocate(self, path: Path, size_bytes: int) -> None:
        _raise_if_errno(self.consume_write_errno() or self.errno_if_disk_full(size_bytes))
        self._update_directory({**self._directory, path: Inode(placeholder_bytes=size_bytes)})

    def unlink(self, path: Path) -> None:
        self.count_down_to_power_cut()
        self._update_directory(
            {other_path: inode for other_path, inode in self._directory.items() if other_path != path}
        )

    def sync_directory(self, path: Path) -> None:
        self.count_down_to_power_cut()
        self.sync_calls += 1
        previous = self._durable_directory
        self._durable_directory = dict(self._directory)
        self._unsynced_directory_states = []
        if self._on_directory_synced is not None:
            new_names = {
                file.name for file, inode in self._directory.items() if previous.get(file) is not inode
            }
            self._on_directory_synced({file.name for file in self._directory}, new_names)

    def lock(self, path: Path) -> SimFileLock:
        if path in self._locked_paths:
            raise LockHeldError(owner_pid="1")  # an arbitrary pid
        self._locked_paths.add(path)
        return SimFileLock(self._locked_paths, path)

    def random_bytes(self, size_bytes: int) -> bytes:
        return self.random.randbytes(size_bytes)

    def _get_inode(self, path: Path) -> Inode:
        if path not in self._directory:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
        return self._directory[path]

    def _update_directory(self, directory: dict[Path, Inode]) -> None:
        self._directory = directory
        self._unsynced_directory_states.append(directory)
