"""Detection of a node's memory limit, and its division into budgets (docs/internals/design.md#memory)."""

import os
import resource
from collections.abc import Iterator
from contextlib import suppress
from math import inf
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from raftkv.base.logs import get_logger
from raftkv.state_machine.store.range_changes import MAX_CACHE_BYTES

logger = get_logger(__name__)

_MIB = 1 << 20

# The share of physical memory that a node may use. The rest is left for the OS and its page cache.
_PHYSICAL_MEMORY_SHARE = 0.75

# Reserved for the interpreter, the libraries and some connections.
_INTERPRETER_RESERVE_BYTES = 96 * _MIB
# Enough to keep receiving a snapshot while its file is being synced.
_MAX_SNAPSHOT_BUFFER_BYTES = 24 * _MIB
# (name, rlimit, bytes to subtract). These limits also count memory that threads reserve without using it:
# their stacks and, in the case of the address space limit, a 64 MiB heap per thread.
_PROCESS_LIMITS = (
    ("ulimit -d", resource.RLIMIT_DATA, 64 * _MIB),
    ("ulimit -v", resource.RLIMIT_AS, 896 * _MIB),
)
# The files that hold a cgroup's memory limits, by file system type.
_CGROUP_LIMIT_FILES = {"cgroup2": ("memory.max", "memory.high"), "cgroup": ("memory.limit_in_bytes",)}


class MemoryBudget(NamedTuple):
    """The division of a node's memory among its main consumers, in bytes.

    The budgets allow for copies: a node that receives a snapshot holds the store and the history twice, and a
    request is copied about three times on its way to the log. That leaves about a tenth of the memory
    for fragmentation and idempotency keys.
    """

    store_bytes: float = inf
    history_bytes: float = inf
    log_bytes: float = inf
    buffer_bytes: float = inf  # for client requests and responses
    range_cache_bytes: float = MAX_CACHE_BYTES  # for the work that a listing's pages share
    snapshot_buffer_bytes: float = _MAX_SNAPSHOT_BUFFER_BYTES  # for received chunks that await the disk
    archive_index_bytes: float = inf  # for the recent part of the archive's key index

    @staticmethod
    def from_total(memory_bytes: int) -> MemoryBudget:
        """Divide ``memory_bytes`` into budgets. 0 means unlimited."""
        if not memory_bytes:
            return MemoryBudget()
        usable_bytes = _subtract_reserve(memory_bytes, _INTERPRETER_RESERVE_BYTES)
        # The event caches take a quarter of ``buffer_bytes`` more.
        # With them and the copies, these add up to 2/4 + 2/24 + 1/6 + 3/24 + 4 * 1/96 = 88/96.
        return MemoryBudget(
            store_bytes=usable_bytes // 4,
            history_bytes=usable_bytes // 24,
            log_bytes=usable_bytes // 6,
            buffer_bytes=usable_bytes // 24,
            range_cache_bytes=min(usable_bytes // 96, MAX_CACHE_BYTES),
            snapshot_buffer_bytes=min(usable_bytes // 96, _MAX_SNAPSHOT_BUFFER_BYTES),
            archive_index_bytes=usable_bytes // 96,
        )


def resolve_memory_limit(configured_bytes: int) -> int:
    """Return and log the memory limit: ``configured_bytes``, or the lowest detected limit if that is 0."""
    if configured_bytes:
        limit_bytes = configured_bytes
        source = "--memory-bytes"
    else:
        limit_bytes, source = min(detect_memory_limits())
    logger.info("Memory limit", memory_bytes=limit_bytes, source=source)
    return limit_bytes


def detect_memory_limits(root: Path = Path("/")) -> Iterator[tuple[int, str]]:
    """Yield ``(bytes, source)`` for each memory limit of this process. ``root`` is the file system root."""
    yield int(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") * _PHYSICAL_MEMORY_SHARE), "machine"
    for name, rlimit, reserved_bytes in _PROCESS_LIMITS:
        soft_limit, _ = resource.getrlimit(rlimit)
        if soft_limit != resource.RLIM_INFINITY:
            yield _subtract_reserve(soft_limit, reserved_bytes), name
    for path in _find_cgroup_limit_files(root):
        # Without a limit, the file is missing or contains "max".
        with suppress(OSError, ValueError):
            yield int(path.read_bytes()), "cgroup"


def _subtract_reserve(size_bytes: int, reserved_bytes: int) -> int:
    """Subtract a reserve, but leave at least a quarter, so that a node with little memory stays usable."""
    return max(size_bytes - reserved_bytes, size_bytes // 4)


def _find_cgroup_limit_files(root: Path) -> Iterator[Path]:
    """Yield the possible paths of memory limit files for this process's cgroup and its ancestors."""
    try:
        cgroup_table = os.fsdecode((root / "proc/self/cgroup").read_bytes())
        mount_table = os.fsdecode((root / "proc/self/mountinfo").read_bytes())
    except OSError:
        # These files exist only on Linux.
        return

    # This process's cgroup, by file system type: "cgroup" (v1) or "cgroup2".
    cgroup_paths: dict[str, PurePosixPath] = {}
    for line in cgroup_table.splitlines():
        # The format is "ID:CONTROLLERS:PATH". With cgroup v2, CONTROLLERS is empty.
        _, controllers, path = line.split(":", 2)
        if not controllers or "memory" in controllers.split(","):
            cgroup_paths["cgroup" if controllers else "cgroup2"] = PurePosixPath(path)
    for line in mount_table.splitlines():
        # The format is "ID PARENT_ID DEVICE ROOT MOUNT_POINT ... - FS_TYPE ...".
        mount_fields, _, fs_fields = line.partition(" - ")
        fs_type = fs_fields.partition(" ")[0]
        if fs_type not in cgroup_paths:
            continue

        # A container may see only the subtree of cgroups at ``mount_root``.
        mount_root, mount_point = mount_fields.split(" ")[3:5]
        cgroup = cgroup_paths[fs_type]
        relative_path = (
            cgroup.relative_to(mount_root) if cgroup.is_relative_to(mount_root) else PurePosixPath()
        )
        for cgroup_dir in (relative_path, *relative_path.parents):
            yield from (
                root / mount_point.lstrip("/") / cgroup_dir / name for name in _CGROUP_LIMIT_FILES[fs_type]
            )
