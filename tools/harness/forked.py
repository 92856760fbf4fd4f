"""Forked node processes, which skip importing the server: the slowest part of node startup.

``multiprocessing``'s fork server has imported it, and forks each node. A forked node has its own session,
signals, disk and ports, like any other process; only its command line isn't ``raftkv serve``.
"""

import multiprocessing
import os
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

_context = multiprocessing.get_context("forkserver")
_context.set_forkserver_preload(["tools.harness.preloaded"])


class ForkedNode(subprocess.Popen[bytes]):
    """A forked process that runs ``raftkv serve``, or ``main`` if given, and appends output to ``log_path``.

    It implements the ``Popen`` methods that ``launcher.NodeProcess`` needs.
    """

    def __init__(
        self, arguments: Sequence[str], log_path: Path, main: Callable[[], None] | None = None
    ) -> None:
        # Don't call Popen.__init__, which would run a program.
        self.args = ["raftkv", "serve", *arguments]
        self._process = _context.Process(
            target=_run_child, args=(self.args, dict(os.environ), log_path, main), daemon=True
        )
        self._process.start()
        assert self._process.pid is not None
        self.pid = self._process.pid
        self.returncode: int | None = None

    def poll(self) -> int | None:
        self.returncode = self._process.exitcode
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        self._process.join(timeout)
        status = self.poll()
        if status is None:
            raise subprocess.TimeoutExpired(self.args, timeout or 0.0)
        return status

    def send_signal(self, sig: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, sig)

    def has_stopped(self) -> bool:
        """Whether no thread runs. Only the fork server, which is the parent, could ask ``waitid``."""
        return read_thread_states(self.pid) <= {"T", "t", "Z", "X"}


def read_thread_states(pid: int) -> set[str]:
    """Return the states of a process's threads, such as "T" for stopped. Without /proc, there are none."""
    states = set()
    for path in Path(f"/proc/{pid}/task").glob("*/stat"):
        with suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
            states.add(path.read_text().rpartition(")")[2].split()[0])
    return states


def fork_command(arguments: Sequence[str], log_path: Path) -> ForkedNode:
    """Start any ``raftkv`` command in a forked process."""
    return ForkedNode([], log_path, partial(_run_command, arguments))


def _run_command(arguments: Sequence[str]) -> None:
    from raftkv import cli  # noqa: PLC0415 # already imported, see preloaded.py

    cli.main(arguments, "raftkv")


def _run_child(
    arguments: list[str], environment: Mapping[str, str], log_path: Path, main: Callable[[], None] | None
) -> None:
    """Set up the forked process's session, environment and standard streams, and run its entry point."""
    os.setsid()
    os.environ.clear()
    os.environ.update(environment)
    with Path(os.devnull).open("rb") as devnull, log_path.open("ab") as log:
        os.dup2(devnull.fileno(), 0)
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    from raftkv import cli  # noqa: PLC0415 # already imported, see preloaded.py

    sys.argv = arguments
    (main or cli.main)()
