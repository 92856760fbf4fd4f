"""A node with injected faults: ``python -m tests.support.cluster.buggy DIRECTORY serve ...``.

A fault is active while a file with its name exists in DIRECTORY. Everything else is the real node.
The command ``backup`` has its own faults.
"""

import errno
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from raftkv.backup.continuous.directory import BackupDirectory
from raftkv.cli import main
from raftkv.database.sharding.shard_admin import ShardAdmin
from raftkv.server.driver import Driver
from raftkv.storage import disk
from raftkv.storage.snapshot import SnapshotWriter


def inject_fault(owner: object, name: str, switch: Path, fault: Callable[[Path], None]) -> None:
    original = getattr(owner, name)

    def faulty(*arguments: Any, **options: Any) -> Any:
        if switch.exists():
            fault(switch)
        return original(*arguments, **options)

    setattr(owner, name, faulty)


def fail(switch: Path) -> None:
    raise RuntimeError(f"planted bug: {switch.name}")


def hang(switch: Path) -> None:
    while switch.exists():
        time.sleep(0.05)


def raise_enospc(_switch: Path) -> None:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def skip_minutes(switch: Path) -> None:
    """Advance the monotonic clock by one minute for each byte in the file ``switch``."""
    original = time.monotonic
    time.monotonic = lambda: original() + (60 * switch.stat().st_size if switch.exists() else 0)


if __name__ == "__main__":
    switches = Path(sys.argv.pop(1))
    inject_fault(Driver, "read_barrier", switches / "reads-fail", fail)
    inject_fault(ShardAdmin, "report_to_home_cluster", switches / "task-fails", fail)
    inject_fault(disk, "_fdatasync", switches / "disk-hangs", hang)
    inject_fault(SnapshotWriter, "append", switches / "snapshots-hang", hang)
    if sys.argv[1] == "backup":
        inject_fault(BackupDirectory, "create_file", switches / "destination-is-full", raise_enospc)
        skip_minutes(switches / "minutes-pass")
    main()
