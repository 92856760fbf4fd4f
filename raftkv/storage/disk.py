"""The real disk, which the simulator replaces: the file system (``OsFileSystem``), and the thread that writes the
log and syncs it (``WalWriterThread``).

- Group commit: all writes that wait when the thread becomes free are written and synced together. There is no
  timer: the next group accumulates while an fsync runs.
- Writes and removals of segments complete in order. All callbacks of a group are run by one posted call,
  because waking the caller's event loop costs more than running them.
- A full disk is not a failure: the thread waits for space, as if the disk hung. Meanwhile it removes segments
  that are no longer needed, even if their removal was queued after the waiting writes.
- It waits in the same way while the log is at its limit (``limit_size``), which leaves room for a snapshot.
- Any other failure is final: it is posted once, nothing completes after it, and nothing is retried.
- The queue is unlimited, because ``write`` must not block. Consensus limits what isn't on disk yet.

This module knows neither asyncio nor logging: commands that read and write backups import it without a node.
"""

from __future__ import annotations

import errno
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from time import perf_counter

from raftkv.consensus.types import Index, StorageWrite
from raftkv.storage.files import DiskUsage, LockHeldError, ReadableFile, is_out_of_space
from raftkv.storage.wal import Wal

MAX_GROUP_BYTES = 8 << 20
CLOSE_DEADLINE_S = 5.0
_FULL_RETRY_S = 0.2
# Only appends up to this size go to zeroed blocks. For larger appends, writing each block twice would cost
# more than it saves.
_SMALL_APPEND_BYTES = 16 << 10
# This many bytes are zeroed at a time, ahead of small appends.
_ZEROED_BYTES = 128 << 10
# The page cache is dropped in steps of this size.
_CACHED_BYTES = 1 << 20
_Callback = Callable[[], None]


@dataclass(slots=True)
class DiskStatistics:
    """Statistics since the start. Times are in seconds, and only measure fdatasync."""

    # The number of completed writes.
    writes: int = 0
    # The number of items that wait in the queue.
    waiting: int = 0
    fsyncs: int = 0
    # The bytes that completed writes have added to the log.
    bytes: int = 0
    last_fsync_s: float = 0.0
    # How long the fsync in progress has taken so far, or 0.
    running_fsync_s: float = 0.0
    # How many of the latest fsyncs were all slow, and how long ago the last fsync ended.
    consecutive_slow_fsyncs: int = 0
    since_fsync_s: float = 0.0
    slowest_fsync_s: float = 0.0
    total_fsync_s: float = 0.0
    failed: bool = False
    # Whether the log is waiting for disk space.
    is_full: bool = False
    # The size of the entries' data in the batch that waits at the limit, or 0.
    blocked_batch_bytes: int = 0


class WalWriterThread:
    """The node's durable state behind a queue. ``write`` and ``close`` must be called from one thread."""

    def __init__(
        self,
        wal: Wal,
        post: Callable[[_Callback], object],
        on_failure: Callable[[BaseException], None],
        *,
        max_group_bytes: int = MAX_GROUP_BYTES,
        on_fsync: Callable[[float], None] = lambda seconds: None,
        slow_fsync_ms: float = float("inf"),
        on_slow_fsync: Callable[[float], object] = lambda ms: None,
        release_reserve: Callable[[], bool] = lambda: False,
    ) -> None:
        """Starts the disk's thread.

        ``post`` (such as ``loop.call_soon_threadsafe``) runs a call on the caller's thread. ``on_failure`` is
        posted at most once, with a ``FatalNodeError`` if the disk failed.

        Three callbacks run on the disk's thread and must be quick: ``on_fsync`` with the seconds of each
        fsync, ``on_slow_fsync`` with the milliseconds of an fsync beyond ``slow_fsync_ms``, and
        ``release_reserve`` when the disk is full, which returns whether it freed space.
        """
        self._wal = wal
        self._release_reserve = release_reserve
        # Segments up to this index can be removed.
        self._removable_index = Index(0)
        # Segments up to this index are removed although their entries aren't final.
        self._discarded_index = Index(0)
        self._max_bytes = float("inf")
        self._closing = threading.Event()
        wal.wait_for_space = self._wait_for_space
        self._post = post
        self._on_failure = on_failure
        self._max_group_bytes = max_group_bytes
        self._on_fsync = on_fsync
        self._slow_fsync_ms = slow_fsync_ms
        self._on_slow_fsync = on_slow_fsync
        # SimpleQueue is written in C: it wakes a waiting thread in under a microsecond.
        self._queue: SimpleQueue[tuple[StorageWrite | Index, _Callback] | None] = SimpleQueue()
        self._closed = False
        self._statistics = DiskStatistics()
        self._syncing_since_s = float("inf")
        self._synced_s = perf_counter()
        self._thread = threading.Thread(target=self._run, name="raftkv-disk", daemon=True)
        self._thread.start()

    def write(self, write: StorageWrite, on_durable: _Callback) -> None:
        """Queues ``write``, as ``replica.interfaces.Storage`` describes.

        After ``close`` or a failure, the write is dropped and never completes.
        """
        if not (self._statistics.failed or self._closed):
            self._queue.put((write, on_durable))

    def drop_before(self, index: Index, then: _Callback) -> None:
        """Remove old segments after everything queued before is durable; see ``Wal.drop_before``."""
        if not (self._statistics.failed or self._closed):
            self._removable_index = max(self._removable_index, index)
            self._queue.put((index, then))

    def discard_before(self, index: Index) -> None:
        """Remove the segments up to ``index``, which no snapshot covers, also ahead of waiting writes.
        No more entries are written until ``limit_size`` is called.
        """
        self._max_bytes = 0
        self._discarded_index = index
        self._removable_index = max(self._removable_index, index)

        # This wakes the thread if no write waits.
        self.drop_before(Index(0), lambda: None)

    def limit_size(self, max_bytes: float) -> None:
        """Let writes wait while their entries' data would raise ``DiskStatistics.bytes`` above ``max_bytes``.

        A vote has no such data, so it only waits behind other writes.
        """
        self._max_bytes = max_bytes

    def close(self) -> None:
        """Complete the queued writes and stop the log (``Wal.close_cleanly``). Can be called repeatedly.

        Blocks for at most ``CLOSE_DEADLINE_S``, so that a hung disk can't keep the process from stopping.
        Writes that aren't completed by then were never acknowledged.
        """
        if not self._closed:
            self._closed = True
            self._closing.set()
            self._queue.put(None)
        self._thread.join(CLOSE_DEADLINE_S)
        if not self._thread.is_alive():
            self._wal.close()

    def statistics(self) -> DiskStatistics:
        now_s = perf_counter()
        return replace(
            self._statistics,
            waiting=self._queue.qsize(),
            running_fsync_s=max(0.0, now_s - self._syncing_since_s),
            since_fsync_s=now_s - self._synced_s,
        )

    def _run(self) -> None:
        is_open = True
        while is_open:
            writes, size_bytes, thens, drop, is_open = self._dequeue_batch()
            if not thens:
                continue
            try:
                if not self._wait_until_within_limit(size_bytes):
                    break
                self._append_and_sync(writes)
                if drop is not None:
                    self._wal.drop_before(drop)
                    if self._discarded_index:
                        self._wal.remove_before(self._discarded_index)
            except BaseException as error:
                # After any error, nothing may be acknowledged any more.
                self._statistics.failed = True
                self._post_callback(partial(self._on_failure, error))
                return
            self._statistics.writes += len(writes)
            self._post_callback(_combine_callbacks(thens))
        self._wal.close_cleanly()

    def _wait_until_within_limit(self, size_bytes: int) -> bool:
        """Waits until the log may grow by ``size_bytes``. Returns False if the disk is closed before that."""
        while size_bytes and self._statistics.bytes + size_bytes > self._max_bytes:
            self._statistics.is_full = True
            self._statistics.blocked_batch_bytes = size_bytes
            self._wal.remove_before(self._removable_index)
            if self._closing.wait(_FULL_RETRY_S):
                return False
        self._statistics.blocked_batch_bytes = 0
        return True

    def _wait_for_space(self) -> bool:
        """Tries to free space on a full disk.

        Returns whether to retry the write, which is False once closed.
        """
        self._statistics.is_full = True
        has_room = self._release_reserve() or self._wal.remove_before(self._removable_index) > 0
        return has_room or not self._closing.wait(_FULL_RETRY_S)

    def _dequeue_batch(self) -> tuple[list[StorageWrite], int, list[_Callback], Index | None, bool]:
        """Waits for the first item, and takes all queued writes up to the size limit or the first removal.

        Returns the writes, the size of their entries' data, the callbacks, the index of that removal or None,
        and whether the disk is still open.
        """
        writes: list[StorageWrite] = []
        thens: list[_Callback] = []
        size_bytes = 0
        queue = self._queue
        item = queue.get()
        while item is not None:
            write, then = item
            thens.append(then)
            if not isinstance(write, StorageWrite):
                return writes, size_bytes, thens, write, True
            writes.append(write)
            size_bytes += sum([len(entry.data) for entry in write.entries])
            if size_bytes >= self._max_group_bytes or queue.empty():
                return writes, size_bytes, thens, None, True
            # This doesn't block: there is no other reader, so the queue still isn't empty.
            item = queue.get()
        return writes, size_bytes, thens, None, False

    def _append_and_sync(self, writes: list[StorageWrite]) -> None:
        size_bytes = self._wal.append(writes)
        self._statistics.is_full = False
        if not size_bytes:
            return
        start = self._syncing_since_s = perf_counter()
        self._wal.sync()
        self._syncing_since_s = float("inf")
        self._synced_s = perf_counter()
        seconds = self._synced_s - start
        is_slow = seconds * 1000 > self._slow_fsync_ms
        statistics = self._statistics
        statistics.consecutive_slow_fsyncs = statistics.consecutive_slow_fsyncs + 1 if is_slow else 0
        statistics.fsyncs += 1
        statistics.bytes += size_bytes
        statistics.last_fsync_s = seconds
        statistics.slowest_fsync_s = max(statistics.slowest_fsync_s, seconds)
        statistics.total_fsync_s += seconds
        self._on_fsync(seconds)
        if is_slow:
            self._on_slow_fsync(seconds * 1000)

    def _post_callback(self, call: _Callback) -> None:
        # The caller's event loop may already be closed.
        with suppress(RuntimeError):
            self._post(call)


def _combine_callbacks(thens: list[_Callback]) -> _Callback:
    if len(thens) == 1:
        return thens[0]

    def run() -> None:
        for then in thens:
            then()

    return run


def _fdatasync(fd: int) -> None:
    if sys.platform == "darwin":
        import fcntl  # noqa: PLC0415 - backups import this module also on Windows

        # NB: on macOS, fsync doesn't flush the drive's own cache; this does.
        fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
    else:
        # This also flushes a changed size, but no timestamps.
        os.fdatasync(fd)


class OsAppendFile:
    """A file descriptor without a buffer: ``append`` passes all data to the kernel.

    With ``ahead_bytes``, blocks and file size are allocated before the data is written. A sync is twice as
    fast if it doesn't have to make them durable, too. NB: the first write to an allocated block still changes
    metadata on ext4. So small appends go to blocks that were filled with zeros.

    Synced data is dropped from the page cache: it is seldom read, and the next appends can reuse its memory.
    """

    __slots__ = (
        "_ahead_bytes",
        "_cached_from",
        "_extended_bytes",
        "_fd",
        "_file_bytes",
        "_size_bytes",
        "_zeroed_bytes",
    )

    def __init__(self, path: Path, ahead_bytes: int = 0, *, is_new: bool = True) -> None:
        flags = os.O_CREAT | os.O_TRUNC if is_new else 0
        self._fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC | flags, 0o600)
        self._ahead_bytes = ahead_bytes if hasattr(os, "posix_fallocate") else 0
        # The size of the appended data.
        self._size_bytes = 0
        # The end of the allocated space.
        self._file_bytes = 0
        # The minimum size of the file, which ``resize`` has set.
        self._extended_bytes = 0
        # The end of the blocks that were filled with zeros.
        self._zeroed_bytes = 0
        self._cached_from = 0

    def append(self, data: bytes) -> None:
        end = self._size_bytes + len(data)
        if self._ahead_bytes and end > self._file_bytes:
            self._preallocate(end + self._ahead_bytes)
        written = os.write(self._fd, data)
        # A write may be short: Linux writes at most 2 GiB at once, or the disk is full.
        while written < len(data):
            written += os.write(self._fd, memoryview(data)[written:])
        self._size_bytes = end
        if self._ahead_bytes and end > self._zeroed_bytes and len(data) <= _SMALL_APPEND_BYTES:
            self._zeroed_bytes = min(end + _ZEROED_BYTES, self._file_bytes)
            try:
                os.pwrite(self._fd, bytes(self._zeroed_bytes - end), end)
            except OSError as error:
                if not is_out_of_space(error):
                    raise

    def rewind(self, size_bytes: int) -> None:
        os.lseek(self._fd, size_bytes, os.SEEK_SET)
        self._size_bytes = size_bytes

    def resize(self, file_bytes: int) -> None:
        os.ftruncate(self._fd, file_bytes)
        self._file_bytes = self._zeroed_bytes = self._size_bytes
        self._extended_bytes = file_bytes

    def sync(self) -> None:
        _fdatasync(self._fd)
        # The last, incomplete part stays in the cache, because its last block is written again.
        end = self._size_bytes - self._size_bytes % _CACHED_BYTES
        if end > self._cached_from and hasattr(os, "posix_fadvise"):
            # This is only advice to the kernel, so errors don't matter.
            with suppress(OSError):
                os.posix_fadvise(self._fd, self._cached_from, end - self._cached_from, os.POSIX_FADV_DONTNEED)
            self._cached_from = end

    def close(self) -> None:
        if self._fd >= 0:
            fd, self._fd = self._fd, -1
            if self._file_bytes > self._size_bytes and not self._extended_bytes:
                # If this fails, the zeros stay in the file.
                with suppress(OSError):
                    os.ftruncate(fd, self._size_bytes)
            os.close(fd)

    def _preallocate(self, file_bytes: int) -> None:
        try:
            os.posix_fallocate(self._fd, self._size_bytes, file_bytes - self._size_bytes)
            self._file_bytes = file_bytes
        except OSError:
            # Allocation isn't supported, or the disk is nearly full, which the write will show.
            self._ahead_bytes = 0
            # A part of the space may have been allocated.
            with suppress(OSError):
                os.ftruncate(self._fd, max(self._size_bytes, self._extended_bytes))


class OsFileLock:
    """A ``flock`` on a file and on its directory, which the kernel releases when the process ends.

    The lock on the directory holds even if the file is deleted. The file names the owner, and its lock
    excludes processes of raftkv 0.1.0, and those on other machines that share the file system.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        # The descriptor and the file id of each locked path.
        self._held: dict[Path, tuple[int, object]] = {}
        self._is_released = False
        # ``renew`` runs in another thread than ``release``. No call that may hang is made under this mutex.
        self._mutex = threading.Lock()
        try:
            self.renew()
        except BaseException:
            self.release()
            raise

    def renew(self) -> None:
        try:
            # The directory comes first, so that a process that is refused creates no file.
            self._ensure_locked(self._path.parent, _lock_directory)
            self._ensure_locked(self._path, _lock_file)
        except BlockingIOError:
            raise LockHeldError(self._read_owner_pid()) from None

    def release(self) -> None:
        # NB: the file stays. If it were removed, two processes could lock two files with the same name.
        with self._mutex:
            self._is_released = True
            held, self._held = self._held, {}
        for fd, _ in held.values():
            os.close(fd)

    def _ensure_locked(self, path: Path, lock: Callable[[int], None]) -> None:
        """Open ``path`` and ``lock`` it, unless that is done already."""
        held = self._held.get(path)
        if self._is_released or (held is not None and held[1] == _file_id(path)):
            return
        flags = os.O_RDWR | os.O_CREAT if path == self._path else os.O_RDONLY | os.O_DIRECTORY
        fd = os.open(path, flags | os.O_CLOEXEC, 0o600)
        try:
            file_id = _file_id(fd)
            # A file that was only missing for a moment is still locked, so a second lock would be refused.
            is_held = held is not None and held[1] == file_id
            if not is_held:
                lock(fd)
        except OSError:
            os.close(fd)
            raise
        with self._mutex:
            if self._is_released or is_held:
                unused_fd: int | None = fd
            else:
                unused_fd = None if held is None else held[0]
                self._held[path] = fd, file_id
        if unused_fd is not None:
            os.close(unused_fd)

    def _read_owner_pid(self) -> str:
        try:
            with self._path.open("rb") as file:
                return file.read(32).decode(errors="replace").strip()
        except OSError:
            return ""


def _flock(fd: int) -> None:
    import fcntl  # noqa: PLC0415 - backups import this module also on Windows

    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)


def _lock_directory(fd: int) -> None:
    try:
        _flock(fd)
    except BlockingIOError:
        raise
    except OSError:
        # Some network file systems only lock files. There, the file's lock must suffice.
        pass


def _lock_file(fd: int) -> None:
    """Lock the file, and write the pid into it. On a full disk, the lock is held without the pid."""
    _flock(fd)
    try:
        os.ftruncate(fd, 0)
        os.pwrite(fd, b"%d\n" % os.getpid(), 0)
    except OSError as error:
        if not is_out_of_space(error):
            raise


def _file_id(file: Path | int) -> tuple[int, int] | None:
    try:
        found = os.stat(file)  # noqa: PTH116 - it may be a descriptor
    except OSError as error:
        # NFS reports ESTALE for what another machine has deleted.
        if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ESTALE):
            return None
        raise
    return found.st_dev, found.st_ino


class OsFileSystem:
    """The real file system."""

    def make_directory(self, path: Path) -> None:
        missing = [p for p in (path, *path.parents) if not p.exists()]
        for directory in reversed(missing):
            directory.mkdir(mode=0o700, exist_ok=True)
            self.sync_directory(directory.parent)
        if not path.is_dir():
            raise NotADirectoryError(20, "Not a directory", str(path))

    def list_directory(self, directory: Path) -> list[str]:
        return sorted(os.listdir(directory))  # noqa: PTH208 - names are wanted, not paths

    def file_id(self, path: Path) -> tuple[int, int] | None:
        return _file_id(path)

    def read(self, path: Path) -> bytes:
        return path.read_bytes()

    def open(self, path: Path) -> ReadableFile:
        return path.open("rb")

    def drop_page_cache(self, path: Path) -> None:
        if hasattr(os, "posix_fadvise"):
            # This is only advice to the kernel, so errors don't matter.
            with suppress(OSError), path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def create(self, path: Path, *, ahead_bytes: int = 0) -> OsAppendFile:
        return OsAppendFile(path, ahead_bytes)

    def rewrite(self, path: Path, data: bytes) -> OsAppendFile:
        file = OsAppendFile(path, is_new=False)
        try:
            file.append(data)
        except OSError:
            file.close()
            raise
        return file

    def disk_usage(self, path: Path) -> DiskUsage:
        found = os.statvfs(path)
        return DiskUsage(found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize)

    def size_bytes(self, path: Path) -> int:
        return path.stat().st_size

    def allocate(self, path: Path, size_bytes: int) -> None:
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            if hasattr(os, "posix_fallocate"):
                os.posix_fallocate(fd, 0, size_bytes)
            else:
                os.pwrite(fd, bytes(size_bytes), 0)
        finally:
            os.close(fd)

    def rename(self, old: Path, new: Path) -> None:
        old.rename(new)

    def unlink(self, path: Path) -> None:
        path.unlink()

    def sync_directory(self, path: Path) -> None:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

    def lock(self, path: Path) -> OsFileLock:
        return OsFileLock(path)

    def random_bytes(self, size_bytes: int) -> bytes:
        return os.urandom(size_bytes)
