"""Entry point of the playground's node processes: the regular CLI, plus disk fault injection.

The node's disk appears slow while the file ``DATA_DIR.slow`` exists, and full while ``DATA_DIR.full`` exists.
The faults are injected by patching the node's file operations, so they need no privileges and leave the real
disk usable.

The first argument is the playground's PID. The node exits with that process, even if the playground is
killed.
"""

import ctypes  # noqa: TID251
import errno
import os
import signal
import sys
import threading
import time
from pathlib import Path

from raftkv.cli import main
from raftkv.storage.disk import OsAppendFile, OsFileSystem
from raftkv.storage.files import DiskUsage

SLOW_SYNC_S = 0.25

# See prctl(2).
_PR_SET_PDEATHSIG = 1


def install_disk_fault_hooks(data_dir: Path) -> None:
    """Patch the storage layer to simulate a slow or full disk while the matching marker file exists."""
    is_slow = data_dir.with_suffix(".slow").exists
    is_full = data_dir.with_suffix(".full").exists
    real_sync = OsAppendFile.sync
    real_append = OsAppendFile.append
    real_disk_usage = OsFileSystem.disk_usage

    def faulty_sync(self: OsAppendFile) -> None:
        if is_slow():
            time.sleep(SLOW_SYNC_S)
        real_sync(self)

    def faulty_append(self: OsAppendFile, data: bytes) -> None:
        if is_full():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        real_append(self, data)

    def faulty_disk_usage(self: OsFileSystem, path: Path) -> DiskUsage:
        if is_full():
            return DiskUsage(free_bytes=0, total_bytes=real_disk_usage(self, path).total_bytes)
        return real_disk_usage(self, path)

    OsAppendFile.sync = faulty_sync  # type: ignore[method-assign]
    OsAppendFile.append = faulty_append  # type: ignore[method-assign]
    OsFileSystem.disk_usage = faulty_disk_usage  # type: ignore[method-assign]


def _exit_when_parent_dies(parent_pid: int) -> None:
    while os.getppid() == parent_pid:
        time.sleep(1)
    os._exit(1)


if __name__ == "__main__":
    if sys.platform == "linux":
        # Have the kernel kill the node when its parent dies, because a paused node can't run the polling
        # thread below.
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    playground_pid = int(sys.argv.pop(1))
    threading.Thread(target=_exit_when_parent_dies, args=(playground_pid,), daemon=True).start()
    install_disk_fault_hooks(Path(sys.argv[sys.argv.index("--data-dir") + 1]))
    main(prog_name="raftkv")
