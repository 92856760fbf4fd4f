"""Stop a process group when its lease ends, or when the process that renews the lease is gone.

``child.py`` runs this file in separate processes. They must start quickly, so it only imports built-in
modules. Usage:

``watchdog.py watch DEFAULT_GRACE_S MARGIN_S`` runs in its own session, so that signals to the job or from the
terminal don't reach it. Standard input has lines of ``group NUMBER`` and ``until SECONDS``; the last line of
each kind counts. The lease certainly lasts until that time of ``time_since_boot_s``, which all processes share.
The group's first process gets a SIGTERM ``DEFAULT_GRACE_S`` before that time, and the other processes when the first
is gone. All get a SIGKILL ``MARGIN_S`` before that time. The end of the input means that the group must stop
now: it gets a SIGTERM in the same way, and a SIGKILL at most ``DEFAULT_GRACE_S`` later. Before either signal, a line
is written to standard output. The process exits when the group is gone.

``watchdog.py start FD PIPE ERRORS COMMAND...`` runs in its own process group. It writes that group to the
watchdog's input ``FD``, and then becomes COMMAND. So the command is watched from its first moment. If it
can't become COMMAND, it writes why to the file descriptor ``ERRORS``. On Linux, the kernel kills the group
when the file descriptor ``PIPE`` has no writer any more: see ``child.Watchdog``.
"""

import fcntl
import os
import select
import signal
import sys
import time

# How often to check the clock, and whether a group is gone after its SIGTERM.
POLL_S = 0.02

# A shell uses the same exit codes.
EXIT_NOT_FOUND = 127
EXIT_NOT_EXECUTABLE = 126

# How long to wait for the group to end after a SIGKILL.
KILL_TIMEOUT_S = 1.0

# Scripts don't reuse a file descriptor with such a high number.
UNUSED_FD = 100


def time_since_boot_s() -> float:
    """Return the time of a monotonic clock that goes on while the machine is suspended."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    return time.clock_gettime(time.CLOCK_MONOTONIC_RAW if sys.platform == "darwin" else time.CLOCK_MONOTONIC)


def watch_process_group(grace_s: float, margin_s: float) -> None:
    group = 0
    until_s = float("inf")
    warned = False
    follows = True
    data = b""
    all_warned = False
    while True:
        now_s = time_since_boot_s()
        if group and now_s >= until_s - margin_s:
            report_stopping()
            end_s = now_s + KILL_TIMEOUT_S
            while signal_group(group, signal.SIGKILL) and time_since_boot_s() < end_s:
                time.sleep(POLL_S)
            return
        if group and not warned and now_s >= until_s - grace_s:
            warned = True
            report_stopping()
            signal_group_leader(group, signal.SIGTERM)

            # A suspended process can't act on a SIGTERM.
            signal_group(group, signal.SIGCONT)
        if warned and not all_warned and not signal_group_leader(group, 0):
            all_warned = True
            signal_group(group, signal.SIGTERM)
        if warned and not signal_group(group, 0):
            return
        due_s = until_s - (margin_s if warned else grace_s) - now_s if group else POLL_S
        # NB: never use one long wait. On Linux, its timeout stands still while the process is paused.
        if not select.select([0] if follows else [], [], [], min(due_s, POLL_S))[0]:
            continue
        more = os.read(0, 65536)
        if more:
            *lines, data = (data + more).split(b"\n")
            told = dict(map(bytes.split, lines))
            group = int(told.get(b"group", group))
            until_s = float(told.get(b"until", until_s))
        elif group:
            follows = False
            until_s = min(until_s, time_since_boot_s() + grace_s)
        else:
            return


def report_stopping() -> None:
    """Report that the group is being stopped. Otherwise, the command would seem to have ended by itself."""
    try:  # noqa: SIM105  (contextlib takes long to import)
        os.write(1, b"stopping\n")
    except BrokenPipeError:
        # The process that would read the report is gone.
        pass


def signal_group(group: int, number: int) -> bool:
    """Send a signal to a process group. Returns whether the group exists."""
    try:
        os.killpg(group, number)
    except ProcessLookupError:
        return False
    except PermissionError:
        # On macOS, only zombies are left. Elsewhere, the group now belongs to another user.
        return False
    return True


def signal_group_leader(group: int, number: int) -> bool:
    """Signal only the group's first process. Returns whether that process exists."""
    try:
        os.kill(group, number)
    except (ProcessLookupError, PermissionError):
        return False
    return True


def kill_group_when_closed(pipe: int) -> None:
    """Let the kernel kill this process group when the last writer closes ``pipe``.

    This works as long as any process keeps the reading end open. See "Managing signals" in fcntl(2).
    """
    if sys.platform == "linux":
        fcntl.fcntl(pipe, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(pipe, fcntl.F_SETOWN, -os.getpid())
        fcntl.fcntl(pipe, fcntl.F_SETFL, os.O_ASYNC)
        fcntl.fcntl(pipe, fcntl.F_DUPFD, UNUSED_FD)
    os.close(pipe)


def exec_command(watched_by: int, errors: int, command: list[str]) -> None:
    os.set_inheritable(errors, False)
    os.set_inheritable(watched_by, False)
    os.write(watched_by, f"group {os.getpid()}\n".encode())

    # Python ignores these signals, and the command must not inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvp(command[0], command)  # noqa: S606 - the command that the user gave, without a shell
    except OSError as error:
        why = (error.strerror or str(error)).lower()
        os.write(errors, why.encode())
        os.write(2, f"Error: {command[0]}: {why}\n".encode())
        sys.exit(EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else EXIT_NOT_EXECUTABLE)


if __name__ == "__main__":
    if sys.argv[1] == "start":
        kill_group_when_closed(int(sys.argv[3]))
        exec_command(int(sys.argv[2]), int(sys.argv[4]), sys.argv[5:])
    for ignored in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(ignored, signal.SIG_IGN)
    watch_process_group(float(sys.argv[2]), float(sys.argv[3]))
