"""A watchdog that stops a process group before its lease expires, or when the renewing process dies.

``child.py`` runs this file as a script. It must start quickly, so it imports only built-in modules. There are
two modes.

``watchdog.py watch SIGTERM_LEAD_S SIGKILL_LEAD_S`` is the watchdog itself. It runs in its own session, so
that signals from the terminal or to the shell job don't reach it.

- It reads ``group NUMBER`` and ``until SECONDS`` lines from stdin, and the latest of each kind wins.
  ``until`` is the deadline up to which the lease is guaranteed, on the system-wide ``time_since_boot_s``
  clock.
- ``SIGTERM_LEAD_S`` before the deadline, the group leader gets SIGTERM. The other processes get SIGTERM once
  the leader has exited.
- ``SIGKILL_LEAD_S`` before the deadline, the whole group gets SIGKILL.
- EOF on stdin means that the parent, which renews the lease, has died. SIGTERM is then sent immediately, and
  SIGKILL at most ``SIGTERM_LEAD_S`` later.
- It writes a line to stdout before either signal, and exits once the group is gone.

``watchdog.py start WATCHDOG_FD LIVENESS_FD ERRORS_FD COMMAND...`` is the launcher. It runs in a new process
group.

- It writes its group id to ``WATCHDOG_FD`` (the watchdog's stdin) and then execs COMMAND, so the command
  never runs unwatched.
- If the exec fails, it writes the reason to ``ERRORS_FD``.
- ``LIVENESS_FD`` is the read end of a pipe whose only writers are the parent and the watchdog. If both die,
  Linux kills the group.
"""

import fcntl
import os
import select
import signal
import sys
import time

# How often to check the clock, and to check whether a signaled group has exited.
POLL_S = 0.02

# The exit codes that a shell uses when it can't run a command.
EXIT_NOT_FOUND = 127
EXIT_NOT_EXECUTABLE = 126

# How long to wait for the group to exit after SIGKILL.
KILL_TIMEOUT_S = 1.0

# The lowest descriptor number for the command's copy of the liveness pipe. Scripts don't reuse one this high.
MIN_LIVENESS_FD = 100

STDIN_FD = 0
STDOUT_FD = 1
STDERR_FD = 2
READ_BYTES = 65536

# Sending this signal only tests whether its target exists.
NULL_SIGNAL = 0

# The process group id until the first ``group`` line arrives.
NO_PGID = 0


def time_since_boot_s() -> float:
    """Read a monotonic clock that keeps running while the machine is suspended."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    return time.clock_gettime(time.CLOCK_MONOTONIC_RAW if sys.platform == "darwin" else time.CLOCK_MONOTONIC)


def watch_process_group(sigterm_lead_s: float, sigkill_lead_s: float) -> None:
    """Run the main loop of ``watch`` mode, as described in the module docstring.

    Example: the lease deadline is at 100 s, and the leads are 5 s and 1 s. Unless the deadline is extended,
    SIGTERM is sent at 95 s and SIGKILL at 99 s. If the parent dies at 80 s, the deadline becomes 85 s, so
    SIGTERM is sent immediately and SIGKILL at 84 s.
    """
    pgid = NO_PGID
    lease_deadline_s = float("inf")
    leader_got_sigterm = False
    group_got_sigterm = False
    is_stdin_open = True
    partial_line = b""
    while True:
        now_s = time_since_boot_s()
        has_command = pgid != NO_PGID
        sigterm_at_s = lease_deadline_s - sigterm_lead_s
        sigkill_at_s = lease_deadline_s - sigkill_lead_s

        # Send the signals that are due.
        if has_command and now_s >= sigkill_at_s:
            report_stopping_to_parent()
            give_up_at_s = now_s + KILL_TIMEOUT_S
            while signal_group(pgid, signal.SIGKILL) and time_since_boot_s() < give_up_at_s:
                time.sleep(POLL_S)
            return
        if has_command and not leader_got_sigterm and now_s >= sigterm_at_s:
            leader_got_sigterm = True
            report_stopping_to_parent()
            signal_group_leader(pgid, signal.SIGTERM)

            # Resume the group, because a suspended process can't handle SIGTERM.
            signal_group(pgid, signal.SIGCONT)
        if leader_got_sigterm and not group_got_sigterm:
            is_leader_alive = signal_group_leader(pgid, NULL_SIGNAL)
            if not is_leader_alive:
                group_got_sigterm = True
                signal_group(pgid, signal.SIGTERM)
        if leader_got_sigterm:
            is_group_alive = signal_group(pgid, NULL_SIGNAL)
            if not is_group_alive:
                return

        # Wait for input, or until the next signal is due. Never use one long wait: on Linux, the timeout
        # doesn't advance while the process is paused.
        next_signal_at_s = sigkill_at_s if leader_got_sigterm else sigterm_at_s
        wait_s = min(next_signal_at_s - now_s, POLL_S) if has_command else POLL_S
        readable, _, _ = select.select([STDIN_FD] if is_stdin_open else [], [], [], wait_s)
        if not readable:
            continue
        chunk = os.read(STDIN_FD, READ_BYTES)
        if chunk:
            *lines, partial_line = (partial_line + chunk).split(b"\n")
            updates = dict(line.split() for line in lines)
            pgid = int(updates.get(b"group", pgid))
            lease_deadline_s = float(updates.get(b"until", lease_deadline_s))
        elif has_command:
            # EOF: the parent has died. Shorten the deadline, so that SIGTERM is due now.
            is_stdin_open = False
            lease_deadline_s = min(lease_deadline_s, time_since_boot_s() + sigterm_lead_s)
        else:
            # EOF before a command was started: there is nothing to stop.
            return


def report_stopping_to_parent() -> None:
    """Notify the parent that the group is being stopped, so that it isn't mistaken for a normal exit."""
    try:  # noqa: SIM105  (contextlib takes long to import)
        os.write(STDOUT_FD, b"stopping\n")
    except BrokenPipeError:
        # The parent has already exited.
        pass


def signal_group(pgid: int, signum: int) -> bool:
    """Send a signal to a process group. Return False if the group is gone or can't be signaled."""
    try:
        os.killpg(pgid, signum)
    except ProcessLookupError:
        return False
    except PermissionError:
        # On macOS, this means that only zombies remain. Elsewhere, the group now belongs to another user.
        return False
    return True


def signal_group_leader(pgid: int, signum: int) -> bool:
    """Send a signal to the group leader only. Return False if it is gone or can't be signaled."""
    try:
        os.kill(pgid, signum)
    except ProcessLookupError, PermissionError:
        return False
    return True


def kill_group_on_pipe_close(liveness_fd: int) -> None:
    """Make the kernel kill this process group when the last writer closes the pipe ``liveness_fd``.

    This works as long as any process keeps the read end open. See "Managing signals" in fcntl(2).
    """
    if sys.platform == "linux":
        # With O_ASYNC, EOF on the pipe signals the pipe's owner. A negative owner is a process group.
        fcntl.fcntl(liveness_fd, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(liveness_fd, fcntl.F_SETOWN, -os.getpid())
        fcntl.fcntl(liveness_fd, fcntl.F_SETFL, os.O_ASYNC)

        # The command inherits this duplicate, which keeps the read end open.
        fcntl.fcntl(liveness_fd, fcntl.F_DUPFD, MIN_LIVENESS_FD)
    os.close(liveness_fd)


def register_group_and_exec(watchdog_fd: int, errors_fd: int, command: list[str]) -> None:
    """Register this process group with the watchdog, and replace this process with ``command``."""
    os.set_inheritable(errors_fd, False)
    os.set_inheritable(watchdog_fd, False)
    os.write(watchdog_fd, f"group {os.getpid()}\n".encode())

    # Python ignores these signals, and the command must not inherit that.
    for signum in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(signum, signal.SIG_DFL)
    try:
        os.execvp(command[0], command)  # noqa: S606 - the command that the user gave, without a shell
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        os.write(errors_fd, reason.encode())
        name = command[0] if command[0].isprintable() else repr(command[0])
        os.write(STDERR_FD, f"Error: {name}: {reason}\n".encode())
        sys.exit(EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else EXIT_NOT_EXECUTABLE)


def main() -> None:
    mode, *arguments = sys.argv[1:]
    if mode == "start":
        watchdog_fd, liveness_fd, errors_fd, *command = arguments
        kill_group_on_pipe_close(int(liveness_fd))
        register_group_and_exec(int(watchdog_fd), int(errors_fd), command)
    else:
        for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(signum, signal.SIG_IGN)
        sigterm_lead_s, sigkill_lead_s = map(float, arguments)
        watch_process_group(sigterm_lead_s, sigkill_lead_s)


if __name__ == "__main__":
    main()
