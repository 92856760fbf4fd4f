"""Kills the nodes of a ``LocalCluster`` if the test run dies without stopping them.

The nodes join the watchdog's process group, and the watchdog kills its own group. It therefore covers
restarted nodes, and needs no process ids, which could be stale.
"""

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO

# ``read`` returns when the pipe's writer exits, even after SIGKILL. If a node is paused at that time, the
# kernel sends SIGHUP to the whole group.
_WAIT_FOR_EOF = "trap '' HUP INT TERM; read -r line"
_KILL_OWN_GROUP = "kill -KILL 0"
# A dying node may create one last file.
_DELETE_DIRECTORY = 'rm -rf -- "$1" || { sleep 1; rm -rf -- "$1"; }'


@contextmanager
def run_watchdog(temporary_directory: Path | None) -> Iterator[int]:
    """Yield the id of a process group that is killed if this process dies in the block.

    ``temporary_directory`` is deleted after that, or when the block ends.
    """
    with ExitStack() as stack:
        watchdog = stack.enter_context(_run_at_eof(subprocess.PIPE, _KILL_OWN_GROUP))
        # A forked child, such as a process pool's worker, may outlive this process.
        assert watchdog.stdin is not None
        os.register_at_fork(after_in_child=watchdog.stdin.close)
        if temporary_directory is not None:
            # The watchdog dies with its group, so this takes a second process.
            stack.enter_context(_run_at_eof(watchdog.stdout, _DELETE_DIRECTORY, str(temporary_directory)))
        # Closing the pipe isn't enough, because a child that C code has forked keeps it open.
        stack.callback(watchdog.kill)
        yield watchdog.pid


def _run_at_eof(stdin: int | IO[bytes] | None, script: str, *arguments: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        ["/bin/sh", "-c", f"{_WAIT_FOR_EOF}; {script}", "raftkv-watchdog", *arguments],
        bufsize=0,
        stdin=stdin,
        stdout=subprocess.PIPE,
        process_group=0,
    )
