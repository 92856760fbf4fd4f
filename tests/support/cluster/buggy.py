"""Run a node with planted faults: ``python -m tests.support.cluster.buggy DIRECTORY serve ...``.

A fault is active while a file with its name exists in DIRECTORY. Everything else is the real node.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from raftkv.cli import main
from raftkv.database.sharding.shard_admin import ShardAdmin
from raftkv.server.driver import Driver
from raftkv.storage import disk
from raftkv.storage.snapshot import SnapshotWriter


def plant(owner: object, name: str, switch: Path, fault: Callable[[Path], None]) -> None:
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


if __name__ == "__main__":
    switches = Path(sys.argv.pop(1))
    plant(Driver, "barrier", switches / "reads-fail", fail)
    plant(ShardAdmin, "report", switches / "task-fails", fail)
    plant(disk, "_sync", switches / "disk-hangs", hang)
    plant(SnapshotWriter, "append", switches / "snapshots-hang", hang)
    main()
