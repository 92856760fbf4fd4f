"""Runs a node whose disk is slow or full while the file ``DATA_DIR.slow`` or ``DATA_DIR.full`` exists.

It changes what the node's system calls do, so it needs no privileges, and the user's own disk stays usable.
The node ends when the playground ends, even if the playground is killed.
"""

from __future__ import annotations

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

# The number is from prctl(2).
_PR_SET_PDEATHSIG = 1


def install_faults(data_dir: Path) -> None:
    is_slow = data_dir.with_suffix(".slow").exists
    is_full = data_dir.with_suffix(".full").exists
    sync = OsAppendFile.sync
    append = OsAppendFile.append
    space = OsFileSystem.disk_usage

    def faulty_sync(self: OsAppendFile) -> None:
        if is_slow():
            time.sleep(SLOW_SYNC_S)
        sync(self)

    def faulty_append(self: OsAppendFile, data: bytes) -> None:
        if is_full():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        append(self, data)

    def faulty_space(self: OsFileSystem, path: Path) -> DiskUsage:
        return DiskUsage(0, space(self, path).total_bytes) if is_full() else space(self, path)

    OsAppendFile.sync, OsAppendFile.append = faulty_sync, faulty_append  # type: ignore[method-assign]
    OsFileSystem.disk_usage = faulty_space  # type: ignore[method-assign]


def _exit_when_parent_dies(parent: int) -> None:
    while os.getppid() == parent:
        time.sleep(1)
    os._exit(1)


if __name__ == "__main__":
    if sys.platform == "linux":
        # The kernel kills the node when its parent dies, because a paused node can't notice that itself.
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    threading.Thread(target=_exit_when_parent_dies, args=(int(sys.argv.pop(1)),), daemon=True).start()
    install_faults(Path(sys.argv[sys.argv.index("--data-dir") + 1]))
    main(prog_name="raftkv")
