"""Disk faults for tests. A test is skipped, with the reason, if this machine can't inject the fault."""

import resource
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tools.harness.cluster import HarnessNode
from tools.harness.disk_faults import build_strace_options, mount_tmpfs, probe_strace_failure, unmount

FILLER_FILE = "other-data"


def limit_file_size(node: HarnessNode, more_bytes: int) -> Callable[[], None]:
    """Limit the size of a running node's files to that of its largest log file plus ``more_bytes``.

    Returns a function that lifts the limit.
    """
    if not hasattr(resource, "prlimit"):
        pytest.skip("NOT TESTED: this system has no prlimit")
    # The last segment is preallocated, so count only its data. Limits are whole blocks, as with ``ulimit``.
    paths = (*node.data_dir.glob("*.log"), node.log_path)
    limit_bytes = max(len(path.read_bytes().rstrip(b"\0")) for path in paths) + more_bytes
    limit_bytes += -limit_bytes % 512
    pid = node.pid
    _, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
    resource.prlimit(pid, resource.RLIMIT_FSIZE, (limit_bytes, hard))

    def lift() -> None:
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (hard, hard))

    return lift


@contextmanager
def small_filesystem(directory: Path, size: str) -> Iterator[None]:
    """Mount a tmpfs of ``size`` at ``directory``."""
    if reason := mount_tmpfs(directory, size):
        pytest.skip(f"NOT TESTED: {reason}")
    try:
        yield
    finally:
        unmount(directory)


def fill_filesystem(directory: Path) -> None:
    """Write to ``FILLER_FILE`` until the filesystem is full."""
    with (directory / FILLER_FILE).open("ab", buffering=0) as file:
        for size in (1 << 20, 4096, 1):
            with suppress(OSError):
                while True:
                    file.write(bytes(size))


def build_strace_prefix(directory: Path, fault: str) -> list[str]:
    """Return a command prefix for ``HarnessNode.start`` that injects ``fault`` into the node's fdatasync
    calls.

    strace counts calls per thread. Startup makes three: for the log, the manifest and the identity file. Only
    the disk thread reaches higher counts.
    """
    if reason := probe_strace_failure(directory):
        pytest.skip(f"NOT TESTED: {reason}")
    # -D: the tracer is the grandchild, so the started process is the node itself.
    command = ["strace", "-D", "-f", *build_strace_options(fault, directory / "strace.out")]
    # With --seccomp-bpf, a node starts a second faster, but strace can't inject signals.
    return command if fault.startswith("signal=") else [*command, "--seccomp-bpf"]


def corrupt_wal(node: HarnessNode, data: bytes) -> None:
    """Flip a bit in the first byte of ``data`` in the node's newest WAL segment."""
    with max(node.data_dir.glob("wal-*.log")).open("r+b") as log:
        log.seek(log.read().index(data))
        log.write(bytes([data[0] ^ 1]))
