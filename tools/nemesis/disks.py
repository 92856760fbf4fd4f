"""Disk faults of running nodes."""

import asyncio
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from tools.harness.cluster import HarnessNode
from tools.harness.disk_faults import build_strace_options
from tools.harness.waiting import until

DETACH_DEADLINE_S = 10.0


@asynccontextmanager
async def fdatasync_fault(node: HarnessNode, directory: Path, injection: str) -> AsyncIterator[Path]:
    """Inject a fault into the node's fdatasync calls with strace.

    Yields the path of strace's output, which is complete once the context exits.
    """
    output = directory / f"{node.name}.strace"
    command = ["strace", "-f", *build_strace_options(injection, output), "-p", str(node.pid)]
    # Not an asyncio subprocess: its own wait for the process would compete with ``terminate``.
    tracer = await asyncio.to_thread(
        subprocess.Popen, command, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    try:
        yield output
    finally:
        tracer.terminate()
        await until(lambda: tracer.poll() is not None, "strace detaches", DETACH_DEADLINE_S)


def fill_disk(path: Path) -> None:
    """Write to ``path`` until its filesystem is full."""
    chunk = bytes(1 << 20)
    with path.open("wb", buffering=0) as file:
        try:
            while chunk:
                if file.write(chunk) < len(chunk):
                    chunk = chunk[: len(chunk) // 2]
        except OSError:
            pass  # full


def has_reserve(data_dir: Path) -> bool:
    """Return whether the node has reserved space for a full disk. If not, it needs free space to start."""
    return any(data_dir.glob("RESERVE.*"))
