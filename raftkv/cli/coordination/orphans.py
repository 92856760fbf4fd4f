"""Reaps orphans. Processes whose parent has died become children of a container's first process."""

from __future__ import annotations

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

# The number is from prctl(2).
_PR_GET_CHILD_SUBREAPER = 37

_PAUSE_S = 0.1

_own = WeakSet[subprocess.Popen[bytes]]()
_starting = threading.Lock()


def start_own(start: Callable[[], subprocess.Popen[bytes]]) -> subprocess.Popen[bytes]:
    """Start a process that its caller reaps.

    NB: start all processes with this. ``Popen`` reports exit code 0 for a process that was reaped elsewhere.
    """
    with _starting:
        _own.add(process := start())
    return process


@cache
def reap_orphans() -> None:
    """If this process adopts orphans, reap them from now on, in the background."""
    if _adopts_orphans():
        run_in_daemon_thread(_reap)


def _adopts_orphans() -> bool:
    if sys.platform != "linux":
        return False
    if os.getpid() == 1:
        return True
    try:
        import ctypes  # noqa: PLC0415, TID251 - some builds of Python lack it
    except ImportError:
        return False
    is_subreaper = ctypes.c_int()
    ctypes.CDLL(None).prctl(_PR_GET_CHILD_SUBREAPER, ctypes.byref(is_subreaper), 0, 0, 0)
    return bool(is_subreaper.value)


def _reap() -> None:
    while True:
        if not _maybe_reap_one():
            time.sleep(_PAUSE_S)


def _maybe_reap_one() -> bool:
    with _starting, suppress(ChildProcessError):
        exited = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        if exited and not any(each.pid == exited.si_pid and each.returncode is None for each in _own):
            os.waitpid(exited.si_pid, os.WNOHANG)
            return True
    return False
