"""Real file systems on loop devices, for simulating power loss. Requires Linux and root.

A power cut discards data that the kernel hasn't written to the device. The drive's write cache isn't
simulated.
"""

import fcntl
import os
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tools.bench.common.harness import RunError

FILE_SYSTEMS = ("ext4", "xfs")
_REQUIREMENTS = "Power cuts need Linux, root, loop devices, and e2fsprogs for ext4 or xfsprogs for XFS"
# EXT4_IOC_SHUTDOWN and XFS_IOC_GOINGDOWN have the same number and flags: see ioctl_xfs_goingdown(2).
_SHUTDOWN = 0x8004587D
_NO_LOG_FLUSH = 2


@dataclass(frozen=True, slots=True)
class LoopDisk:
    """A file system mounted at ``path`` and backed by the sparse file ``image``."""

    path: Path
    image: Path

    def mount(self) -> None:
        _run("mount", "-o", "loop", self.image, self.path)

    def sync(self) -> None:
        """Make all previous writes durable."""
        _run("sync", "--file-system", self.path)

    def cut_power(self) -> None:
        """Shut down the file system without flushing its journal or the page cache."""
        # Without a mounted disk, the ioctl would shut down the host's file system.
        if not self.path.is_mount():
            raise RunError(f"The power wasn't cut, because no disk is mounted at {self.path}")
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, _SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))
        except OSError as error:
            raise RunError(f"Can't shut down {self.path}: {error}. {_REQUIREMENTS}") from error
        finally:
            os.close(descriptor)

    def restore_power(self) -> None:
        """Mount the file system again, which replays its journal. None of its files may be open."""
        _run("umount", self.path)
        self.mount()


@contextmanager
def loop_disk(path: Path, file_system: str) -> Iterator[LoopDisk]:
    """Mount a new file system at ``path``. On exit, unmount it and leave its image next to ``path``.

    Raises ``RunError`` if this machine can't do that.
    """
    if sys.platform != "linux" or os.geteuid() != 0:
        raise RunError(f"Can't mount a disk here. {_REQUIREMENTS}")
    disk = LoopDisk(path, path.with_suffix(".img"))
    path.mkdir()
    _run("truncate", "--size=2G", disk.image)
    _run(f"mkfs.{file_system}", "-q", disk.image)
    disk.mount()
    try:
        yield disk
    finally:
        # This fails if restore_power couldn't mount the disk again, and must not hide that error.
        subprocess.run(["umount", "--lazy", path], check=False)


def _run(program: str, *arguments: str | Path) -> None:
    try:
        subprocess.run([program, *arguments], capture_output=True, text=True, check=True)
    except FileNotFoundError:
        raise RunError(f"{program} isn't installed. {_REQUIREMENTS}") from None
    except subprocess.CalledProcessError as error:
        raise RunError(f"{program} failed: {error.stderr.strip()}\n{_REQUIREMENTS}") from None
