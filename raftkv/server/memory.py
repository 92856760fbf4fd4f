"""How much memory a node has, and how it is divided (decision 65)."""

from __future__ import annotations

import os
import resource
from collections.abc import Iterator
from contextlib import suppress
from math import inf
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from raftkv.base.logs import get_logger

logger = get_logger(__name__)

_MIB = 1 << 20
_MACHINE_SHARE = 0.75  # the rest is for the system, and its cache of files
_PROGRAM_BYTES = 96 * _MIB  # the interpreter, the libraries and some connections
# The limits of a process also count what its threads reserve without using it: their stacks, and for the
# address space a heap of 64 MiB each.
_PROCESS_LIMITS = (
    ("ulimit -d", resource.RLIMIT_DATA, 64 * _MIB),
    ("ulimit -v", resource.RLIMIT_AS, 768 * _MIB),
)
_PROC_FILES = ("cgroup", "mountinfo")
_LIMIT_FILES = {"cgroup2": ("memory.max", "memory.high"), "cgroup": ("memory.limit_in_bytes",)}


class Budget(NamedTuple):
    """The parts of a node's memory, in bytes.

    A node that receives a snapshot has the store and the history twice, and a request is copied about three
    times on its way to the log. That leaves an eighth for fragmentation and idempotency keys.
    """

    store_bytes: float = inf
    history_bytes: float = inf
    log_bytes: float = inf
    buffer_bytes: float = inf

    @staticmethod
    def of(memory_bytes: int) -> Budget:
        """``memory_bytes``: 0 means that there is no limit."""
        if not memory_bytes:
            return Budget()
        free_bytes = _less(memory_bytes, _PROGRAM_BYTES)
        return Budget(free_bytes // 4, free_bytes // 24, free_bytes // 6, free_bytes // 24)


def usable_bytes(configured_bytes: int) -> int:
    """The memory that this process may use: ``configured_bytes``, or with 0 the lowest of its limits."""
    size_bytes, source = (configured_bytes, "--memory-bytes") if configured_bytes else min(limits())
    logger.info("Memory limit", memory_bytes=size_bytes, source=source)
    return size_bytes


def limits(root: Path = Path("/")) -> Iterator[tuple[int, str]]:
    """Each limit of this process in bytes, with its source. ``root``: of the file system."""
    yield int(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") * _MACHINE_SHARE), "machine"
    for name, kind, reserved_bytes in _PROCESS_LIMITS:
        soft, _ = resource.getrlimit(kind)
        if soft != resource.RLIM_INFINITY:
            yield _less(soft, reserved_bytes), name
    for path in _cgroup_files(root):
        with suppress(OSError, ValueError):  # without a limit, the file is missing or contains "max"
            yield int(path.read_bytes()), "cgroup"


def _less(size_bytes: int, reserved_bytes: int) -> int:
    """What a reserve leaves. A node with very little memory still gets a part, so that it is of some use."""
    return max(size_bytes - reserved_bytes, size_bytes // 4)


def _cgroup_files(root: Path) -> Iterator[Path]:
    """The files that may have limits: of this process's control group, and of those above it."""
    try:
        groups, mounts = (os.fsdecode((root / "proc/self" / name).read_bytes()) for name in _PROC_FILES)
    except OSError:  # not on Linux
        return
    own: dict[str, PurePosixPath] = {}  # by the type of the file system
    for line in groups.splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or "memory" in controllers.split(","):
            own["cgroup" if controllers else "cgroup2"] = PurePosixPath(path)
    for line in mounts.splitlines():
        mount, _, system = line.partition(" - ")
        if (kind := system.partition(" ")[0]) not in own:
            continue
        top, mounted_at = mount.split(" ")[3:5]  # a container may only see the groups from ``top`` on
        below = own[kind].relative_to(top) if own[kind].is_relative_to(top) else PurePosixPath()
        for group in (below, *below.parents):
            yield from (root / mounted_at.lstrip("/") / group / name for name in _LIMIT_FILES[kind])
