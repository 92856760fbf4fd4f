"""Reaping of orphaned processes when raftkv runs as a container's PID 1 or as a subreaper.

In these roles it inherits processes whose parent has died, and they remain zombies until they are reaped.
"""

import ctypes  # noqa: TID251
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from weakref import WeakSet

from raftkv.base.threads import run_in_daemon_thread

# See prctl(2).
_PR_GET_CHILD_SUBREAPER = 37

_POLL_S = 0.1

_tracked_processes = WeakSet[subprocess.Popen[bytes]]()
_spawn_lock = threading.Lock()


def spawn_tracked_process(start: Callable[[], subprocess.Popen[bytes]]) -> subprocess.Popen[bytes]:
    """Start a process that the caller will reap, and exclude it from orphan reaping.

    All processes must be started through this function, because ``Popen`` reports exit code 0 for a process
    that was reaped elsewhere.
    """
    with _spawn_lock:
        process = start()
        _tracked_processes.add(process)
    return process


@cache
def start_orphan_reaper() -> None:
    """Start the background reaper thread if this process inherits orphans. Repeated calls do nothing."""
    if _is_init_or_subreaper():
        run_in_daemon_thread(_reap_forever)


def _is_init_or_subreaper() -> bool:
    if sys.platform != "linux":
        return False
    if os.getpid() == 1:
        return True
    is_subreaper = ctypes.c_int()
    ctypes.CDLL(None).prctl(_PR_GET_CHILD_SUBREAPER, ctypes.byref(is_subreaper), 0, 0, 0)
    return bool(is_subreaper.value)


def _reap_forever() -> None:
    while True:
        if not _maybe_reap_orphan():
            time.sleep(_POLL_S)


def _maybe_reap_orphan() -> bool:
    """Reap the next exited child unless it is tracked, and return whether a child was reaped."""
    with _spawn_lock, suppress(ChildProcessError):
        # WNOWAIT only peeks, which leaves a tracked process's exit status for its owner.
        exited = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        if exited and not any(
            process.pid == exited.si_pid and process.returncode is None for process in _tracked_processes
        ):
            os.waitpid(exited.si_pid, os.WNOHANG)
            return True
    return False
