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

# The rest of the machine's memory is for the system and its file cache.
_MACHINE_SHARE = 0.75

# This is reserved for the interpreter, the libraries and some connections.
_PROGRAM_BYTES = 96 * _MIB
# The limits of a process also count what its threads reserve without using it: their stacks, and for the
# address space a heap of 64 MiB each.
_PROCESS_LIMITS = (
    ("ulimit -d", resource.RLIMIT_DATA, 64 * _MIB),
    ("ulimit -v", resource.RLIMIT_AS, 896 * _MIB),
)
_PROC_FILES = ("cgroup", "mountinfo")
_LIMIT_FILES = {"cgroup2": ("memory.max", "memory.high"), "cgroup": ("memory.limit_in_bytes",)}


class MemoryBudget(NamedTuple):
    """The parts of a node's memory, in bytes.

    A node that receives a snapshot has the store and the history twice, and a request is copied about three
    times on its way to the log. That leaves an eighth for fragmentation and idempotency keys.
    """

    store_bytes: float = inf
    history_bytes: float = inf
    log_bytes: float = inf
    buffer_bytes: float = inf

    @staticmethod
    def from_total(memory_bytes: int) -> MemoryBudget:
        """Divide ``memory_bytes`` into its parts. 0 means that there is no limit."""
        if not memory_bytes:
            return MemoryBudget()
        free_bytes = _subtract_reserve(memory_bytes, _PROGRAM_BYTES)
        return MemoryBudget(free_bytes // 4, free_bytes // 24, free_bytes // 6, free_bytes // 24)


def resolve_memory_limit(configured_bytes: int) -> int:
    """Return the memory that this process may use: ``configured_bytes``, or the lowest of its limits if that
    is 0.
    """
    size_bytes, source = (
        (configured_bytes, "--memory-bytes") if configured_bytes else min(detect_memory_limits())
    )
    logger.info("Memory limit", memory_bytes=size_bytes, source=source)
    return size_bytes


def detect_memory_limits(root: Path = Path("/")) -> Iterator[tuple[int, str]]:
    """Yield each memory limit of this process in bytes, with its source. ``root`` is the file
    system's root.
    """
    yield int(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") * _MACHINE_SHARE), "machine"
    for name, kind, reserved_bytes in _PROCESS_LIMITS:
        soft, _ = resource.getrlimit(kind)
        if soft != resource.RLIM_INFINITY:
            yield _subtract_reserve(soft, reserved_bytes), name
    for path in _find_cgroup_limit_files(root):
        # Without a limit, the file is missing or contains "max".
        with suppress(OSError, ValueError):
            yield int(path.read_bytes()), "cgroup"


def _subtract_reserve(size_bytes: int, reserved_bytes: int) -> int:
    """Subtract a reserve, but leave at least a quarter, so that a node with very little memory is of some
    use.
    """
    return max(size_bytes - reserved_bytes, size_bytes // 4)


def _find_cgroup_limit_files(root: Path) -> Iterator[Path]:
    """Yield the files that may have limits, for this process's control group and the groups above it."""
    try:
        groups, mounts = (os.fsdecode((root / "proc/self" / name).read_bytes()) for name in _PROC_FILES)
    except OSError:
        # These files exist only on Linux.
        return

    # This process's control group, by the type of the file system.
    own: dict[str, PurePosixPath] = {}
    for line in groups.splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or "memory" in controllers.split(","):
            own["cgroup" if controllers else "cgroup2"] = PurePosixPath(path)
    for line in mounts.splitlines():
        mount, _, system = line.partition(" - ")
        if (kind := system.partition(" ")[0]) not in own:
            continue

        # A container may see only the groups from ``top`` down.
        top, mounted_at = mount.split(" ")[3:5]
        below = own[kind].relative_to(top) if own[kind].is_relative_to(top) else PurePosixPath()
        for group in (below, *below.parents):
            yield from (root / mounted_at.lstrip("/") / group / name for name in _LIMIT_FILES[kind])
