"""Child process supervision for the COMMAND of ``raftkv lock`` and similar commands.

``supervise_command`` runs the command in a new process group, forwards signals to it, and waits until the
whole group has exited. Most signals go only to the group leader, which is responsible for stopping its
workers. Once the leader has exited, any remaining processes are stopped too. On a terminal, the command
behaves as if it ran in this process's group (``terminal.py``).

Processes are stopped with SIGTERM, followed by SIGKILL after a grace period. If the command's lease is about
to expire, a separate process (``watchdog.py``) sends these signals, so they arrive even if this process is
killed or suspended.

Deadlines (``..._deadline_s``, ``..._at_s``) use ``time.monotonic()``.

The group leader goes first because servers such as Celery stop their workers in their own order.
``PR_SET_PDEATHSIG`` can't replace the watchdog: it exists only on Linux, and only affects the direct child.
"""

import fcntl
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from math import inf
from pathlib import Path
from types import FrameType
from typing import IO

from raftkv.cli.coordination import watchdog
from raftkv.cli.coordination.orphans import spawn_tracked_process
from raftkv.cli.coordination.terminal import TerminalJobControl, is_in_foreground
from raftkv.cli.signals import has_seen_sigterm

# The interval for polling a command. Polling starts faster, to notice a quick exit promptly.
POLL_S = 0.05
_INITIAL_POLL_S = 0.0005
_POLL_GROWTH_FACTOR = 4

# The command gets SIGTERM when only this fraction of the lease's TTL remains.
SIGTERM_TTL_FRACTION = 1 / 3

# The command gets SIGKILL when only this fraction of the lease's TTL remains.
SIGKILL_TTL_FRACTION = 1 / 20

# Exit code for a command that exceeds its time limit, as in timeout(1).
EXIT_TIMED_OUT = 124

# Delay between SIGTERM and SIGKILL for a queue or cron job that has already used up its grace period.
_JOB_KILL_DELAY_S = 1.0

_MAX_START_ERROR_BYTES = 1024

# A shell reports death by signal N as the exit code 128 + N.
_SIGNAL_EXIT_CODE_BASE = 128

# The null signal only tests whether its target exists.
_NULL_SIGNAL = 0

# Process states in /proc/PID/stat.
_RUNNING = b"R"
_ZOMBIE = b"Z"

# -I and -S make the interpreter ignore its environment variables and site-packages.
_WATCHDOG_COMMAND = (sys.executable, "-I", "-S", watchdog.__file__)
_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
_PASS_THROUGH_SIGNALS = (signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH)
_TERMINAL_SIGNALS = (signal.SIGINT, signal.SIGQUIT, signal.SIGWINCH)


class WatchdogProcessHandle:
    """A handle to the watchdog process, which stops a process group on lease expiry or if this process dies.

    The watchdog sends SIGTERM ``sigterm_lead_s`` before the lease deadline, and SIGKILL ``sigkill_lead_s``
    before it.

    The watchdog and this process may be killed together, for example by ``pkill -9 -f raftkv``. To cover that
    case, they hold the only write ends of a *liveness pipe*, and Linux kills the group when both ends are
    closed (see ``watchdog.kill_group_on_pipe_close``).
    """

    def __init__(self, sigterm_lead_s: float, sigkill_lead_s: float) -> None:
        self._lead_time_args = str(sigterm_lead_s), str(sigkill_lead_s)
        self._has_fired = False
        with ExitStack() as pipes:
            self._liveness_reader, self._liveness_writer = pipes.enter_context(_open_pipe())
            self._start_error_reader, self._start_error_writer = pipes.enter_context(_open_pipe())
            os.set_blocking(self._start_error_reader, False)
            self._spawn_watchdog()
            self._pipes = pipes.pop_all()

    def _spawn_watchdog(self) -> None:
        self._process = spawn_tracked_process(
            lambda: subprocess.Popen(
                [*_WATCHDOG_COMMAND, "watch", *self._lead_time_args],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                bufsize=0,
                pass_fds=(self._liveness_writer,),
                start_new_session=True,
            )
        )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._watchdog_stdin = self._process.stdin
        self._watchdog_stdout = self._process.stdout
        os.set_blocking(self._watchdog_stdout.fileno(), False)

    def spawn_command(
        self,
        command: tuple[str, ...],
        env: Mapping[str, str],
        lease_deadline_s: float,
        stdin: IO[bytes] | None,
    ) -> subprocess.Popen[bytes]:
        """Start ``command`` in a new process group, which may run until ``lease_deadline_s``.

        The new process first runs ``watchdog.py start``, which reports its group id to the watchdog and then
        execs ``command``, so the command never runs unwatched.
        """
        # Send the first deadline from here. If the child sent it, it could arrive late and overwrite a newer
        # deadline.
        self._watchdog_stdin.write(_encode_deadline_message(lease_deadline_s))
        fds = self._watchdog_stdin.fileno(), self._liveness_reader, self._start_error_writer
        argv = [*_WATCHDOG_COMMAND, "start", *map(str, fds), *command]
        return spawn_tracked_process(
            lambda: subprocess.Popen(argv, env=env, stdin=stdin, process_group=0, pass_fds=fds)
        )

    def read_start_error(self) -> str | None:
        """Return the reason why the command couldn't be started, or None if no error was reported.

        The exit code can't show this, because the command itself may exit with 126 or 127.
        """
        try:
            return os.read(self._start_error_reader, _MAX_START_ERROR_BYTES).decode(errors="backslashreplace")
        except BlockingIOError:
            return None

    def set_lease_deadline(self, group_id: int, lease_deadline_s: float) -> None:
        """Allow the process group to run until the deadline, restarting the watchdog if it has exited."""
        message = f"group {group_id}\n".encode() + _encode_deadline_message(lease_deadline_s)
        try:
            self._watchdog_stdin.write(message)
        except BrokenPipeError:
            # The watchdog was killed, or exited after killing the group. Read its stdout before replacing it.
            self._update_has_fired()
            self._kill_watchdog()
            self._spawn_watchdog()
            self._watchdog_stdin.write(message)

    def has_fired(self) -> bool:
        """Return whether the watchdog has started to stop the group."""
        self._update_has_fired()
        return self._has_fired

    def _update_has_fired(self) -> None:
        """Set ``_has_fired`` if the watchdog has written anything to its stdout."""
        if not self._watchdog_stdout.closed and self._watchdog_stdout.read():
            self._has_fired = True

    def reap_if_exited(self) -> None:
        """Reap the watchdog if it was killed, because its zombie would block the reaper in ``orphans.py``."""
        self._process.poll()

    def close(self) -> None:
        """Shut down the watchdog, without affecting the process group."""
        # Disarm the liveness pipe first by clearing O_ASYNC. Otherwise, closing it would kill the group.
        fcntl.fcntl(self._liveness_reader, fcntl.F_SETFL, 0)
        self._kill_watchdog()
        self._pipes.close()

    def _kill_watchdog(self) -> None:
        self._process.kill()
        self._process.wait()
        self._watchdog_stdin.close()
        self._watchdog_stdout.close()


@contextmanager
def _open_pipe() -> Iterator[tuple[int, int]]:
    reader, writer = os.pipe()
    try:
        yield reader, writer
    finally:
        os.close(reader)
        os.close(writer)


def _encode_deadline_message(lease_deadline_s: float) -> bytes:
    """Encode a ``time.monotonic()`` deadline as a watchdog input line, converted to the watchdog's clock."""
    clock_offset_s = watchdog.time_since_boot_s() - time.monotonic()
    return f"until {lease_deadline_s + clock_offset_s!r}\n".encode()


class ProcessGroup:
    """A handle to poll and signal a command's process group. ``SupervisedCommand`` decides when to signal."""

    def __init__(
        self, group_leader: subprocess.Popen[bytes], watchdog: WatchdogProcessHandle, lease_deadline_s: float
    ) -> None:
        self._group_leader = group_leader
        self._watchdog = watchdog
        self._job_control = TerminalJobControl(group_leader.pid)
        self._lease_deadline_s = lease_deadline_s

    def set_lease_deadline(self, lease_deadline_s: float) -> None:
        if lease_deadline_s != self._lease_deadline_s:
            self._lease_deadline_s = lease_deadline_s
            self._watchdog.set_lease_deadline(self._group_leader.pid, lease_deadline_s)

    def has_lost_lease(self) -> bool:
        """Return whether the watchdog has started to stop the group because its lease is ending."""
        return self._watchdog.has_fired()

    def read_start_error(self) -> str | None:
        return self._watchdog.read_start_error()

    def poll(self) -> int | None:
        """Return the group leader's exit code (128 + N if killed by signal N), or None if it is alive.

        This also performs terminal job control if the group leader was suspended or has exited.
        """
        self._watchdog.reap_if_exited()
        if self._group_leader.returncode is None:
            pid, status = os.waitpid(self._group_leader.pid, os.WNOHANG | os.WUNTRACED)
            if pid and os.WIFSTOPPED(status):
                self._job_control.on_command_suspended(os.WSTOPSIG(status))
            elif pid:
                self._group_leader.returncode = os.waitstatus_to_exitcode(status)
                self._job_control.reclaim_terminal()
        code = self._group_leader.returncode
        if code is not None and code < 0:
            signum = -code
            return _SIGNAL_EXIT_CODE_BASE + signum
        return code

    def has_exited(self) -> bool:
        """Return whether all processes in the group have exited.

        Zombies count as exited, because PID 1 of a container may never reap them. If only zombies are found,
        the group gets a final SIGKILL.
        """
        group_exists = watchdog.signal_group(self._group_leader.pid, _NULL_SIGNAL)
        if not group_exists:
            return True
        has_only_zombies = set(self._read_process_states()) == {_ZOMBIE}
        if not has_only_zombies:
            return False
        # Kill any process that was forked during the scan of /proc, and was therefore missed.
        self.signal_all(signal.SIGKILL)
        return True

    def _read_process_states(self) -> Iterator[bytes]:
        """Yield the state of each process in the group, such as ``Z`` for a zombie. Linux only."""
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if os.getpgid(int(path.name)) == self._group_leader.pid:
                    # A process whose main thread has exited looks like a zombie, even if other threads run.
                    thread_count = len(list((path / "task").iterdir()))
                    if thread_count > 1:
                        yield _RUNNING
                    else:
                        # The format is "PID (NAME) STATE ...".
                        _, _, after_name = (path / "stat").read_bytes().rpartition(b") ")
                        yield after_name[:1]

    def signal_group_leader(self, signum: int) -> None:
        if self._group_leader.returncode is None:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(self._group_leader.pid, signum)

    def signal_all(self, signum: int) -> None:
        watchdog.signal_group(self._group_leader.pid, signum)


class SupervisedCommand:
    """A running command, and the policy for stopping it. See ``supervise_command`` for the arguments.

    The time limit and the grace period are enforced only during calls to ``wait``.
    """

    def __init__(
        self,
        group: ProcessGroup,
        grace_s: float,
        time_limit_s: float,
        stop_taking_jobs: Callable[[], object] | None,
    ) -> None:
        self._group = group
        self._grace_s = grace_s
        self._time_limit_s = time_limit_s
        self._stop_taking_jobs = stop_taking_jobs
        self._times_out_at_s = time.monotonic() + time_limit_s

        # When to interrupt a job that was allowed to finish after SIGTERM. ``inf`` means not scheduled.
        self._job_grace_ends_at_s = inf

        # When to send SIGKILL to the group. ``inf`` means not scheduled.
        self._kill_at_s = inf
        self._has_group_exited = False

        # The exit code as a shell reports it; None until the group leader exits.
        self.exit_code: int | None = None

        # The reason why the command couldn't be started, if any. Set together with ``exit_code``.
        self.start_error: str | None = None

        # Whether this process has received SIGINT or SIGTERM.
        self.has_received_stop_signal = False

        # Whether that stop request interrupted the command before it finished.
        self.was_interrupted = False

        self.timed_out = False

    @property
    def has_lost_lease(self) -> bool:
        """Whether the watchdog has started to stop the command, because its lease ended or was about to."""
        return self._group.has_lost_lease()

    @property
    def is_stopping(self) -> bool:
        """Whether SIGKILL is scheduled, because the command was told to stop or its group leader exited."""
        return self._kill_at_s < inf

    def set_lease_deadline(self, lease_deadline_s: float) -> None:
        """Report that the lease is guaranteed to be valid until ``lease_deadline_s``.

        The call is cheap if the deadline hasn't changed.
        """
        self._group.set_lease_deadline(lease_deadline_s)

    def wait(self, timeout_s: float) -> int | None:
        """Wait for the whole group to exit. Return ``exit_code``, or None if ``timeout_s`` elapses first."""
        deadline_s = time.monotonic() + timeout_s
        poll_interval_s = _INITIAL_POLL_S if self.exit_code is None else POLL_S
        while not self._poll_and_enforce_deadlines():
            remaining_s = deadline_s - time.monotonic()
            if remaining_s <= 0:
                return None
            time.sleep(min(poll_interval_s, remaining_s))
            poll_interval_s = min(_POLL_GROWTH_FACTOR * poll_interval_s, POLL_S)
        return self.exit_code

    def stop(self) -> None:
        """Send SIGTERM and start the grace period, unless the command is already stopping."""
        if not self.is_stopping:
            self._signal_and_schedule_kill(signal.SIGTERM, self._grace_s)

    def _poll_and_enforce_deadlines(self) -> bool:
        """Send any signals that are due, and return whether the whole group has exited."""
        if self._has_group_exited:
            return True
        if self.exit_code is None:
            if (code := self._group.poll()) is None:
                self._stop_if_overdue()
            else:
                self.exit_code = EXIT_TIMED_OUT if self.timed_out else code
                self.start_error = self._group.read_start_error()
                self._stop_remaining_processes()
        if time.monotonic() >= self._kill_at_s:
            self._group.signal_all(signal.SIGKILL)
        self._has_group_exited = self.exit_code is not None and self._group.has_exited()
        return self._has_group_exited

    def _stop_if_overdue(self) -> None:
        now_s = time.monotonic()
        if now_s >= self._job_grace_ends_at_s and not self.is_stopping:
            self.was_interrupted = True
            self._signal_and_schedule_kill(signal.SIGTERM, _JOB_KILL_DELAY_S)
        elif now_s >= self._times_out_at_s and not self.is_stopping:
            self.timed_out = True
            self.stop()
            with suppress(OSError):
                sys.stderr.write(f"The command has exceeded its time limit of {self._time_limit_s:g} s\n")

    def _stop_remaining_processes(self) -> None:
        self._schedule_kill(self._grace_s)

        # If the lease was lost, the watchdog signals the remaining processes.
        if not self.has_lost_lease:
            self._group.signal_all(signal.SIGTERM)
            self._group.signal_all(signal.SIGCONT)

    def _signal_and_schedule_kill(self, signum: int, grace_s: float) -> None:
        self._schedule_kill(grace_s)
        self._signal_leader_or_group(signum)

        # Resume the group, because a suspended process can't handle the signal.
        self._group.signal_all(signal.SIGCONT)

    def _schedule_kill(self, grace_s: float) -> None:
        """Schedule SIGKILL for at most ``grace_s`` from now. An earlier deadline is never postponed."""
        # A job whose grace period is already running must not get a second one.
        job_kill_at_s = self._job_grace_ends_at_s + _JOB_KILL_DELAY_S
        self._kill_at_s = min(self._kill_at_s, time.monotonic() + grace_s, job_kill_at_s)

    # -- signals to this process ---------------------------------------------------------------------------

    def forward_signal(self, signum: int, frame: FrameType | None = None) -> None:
        """Forward a signal to the command. If a job's first stop signal is SIGTERM, it is deferred.

        SIGTERM and SIGINT also start the grace period. Other signals don't, because they may only request a
        reload or a status report.
        """
        if signum in _STOP_SIGNALS:
            self._handle_stop_signal(signum)
            return
        self._signal_leader_or_group(signum)
        if signum in (signal.SIGHUP, signal.SIGQUIT) and self._stop_taking_jobs is not None:
            # These signals would kill this process between jobs, so it must also exit after the current job.
            self._stop_taking_jobs()

    def _handle_stop_signal(self, signum: int) -> None:
        is_first_request = not self.has_received_stop_signal
        self.has_received_stop_signal = True
        if is_first_request and self._stop_taking_jobs is not None:
            self._stop_taking_jobs()
            if signum == signal.SIGTERM:
                # Give the job the grace period to finish before interrupting it.
                self._job_grace_ends_at_s = time.monotonic() + self._grace_s
                return
        if self.exit_code is None:
            self.was_interrupted = True
        self._signal_and_schedule_kill(signum, self._grace_s)

    def handle_sigtstp(self, signum: int, frame: FrameType | None = None) -> None:
        """Suspend both the command and this process on Ctrl-Z. ``fg`` and ``bg`` resume both."""
        self._group.signal_all(signum)
        previous_handler = signal.signal(signum, signal.SIG_DFL)
        os.kill(os.getpid(), signum)  # returns once this process is resumed
        signal.signal(signum, previous_handler)
        self._group.signal_all(signal.SIGCONT)

    def _signal_leader_or_group(self, signum: int) -> None:
        # Signal the whole group, as a terminal does for Ctrl-C. Shells rely on this, because they only wait
        # for their current command.
        if signum in _TERMINAL_SIGNALS and is_in_foreground():
            self._group.signal_all(signum)
        else:
            self._group.signal_group_leader(signum)


@contextmanager
def supervise_command(
    command: tuple[str, ...],
    variables: Mapping[str, str],
    *,
    grace_s: float,
    time_limit_s: float = inf,
    lease: tuple[float, float] | None = None,
    stop_taking_jobs: Callable[[], object] | None = None,
    stdin: IO[bytes] | None = None,
) -> Iterator[SupervisedCommand]:
    """Run ``command`` under supervision for the duration of the ``with`` block.

    Leaving the block stops the command if necessary, and waits for its process group to exit. A command that
    can't be executed gets the exit code that a shell would report.

    Args:
        command: The program and its arguments.
        variables: Added to the command's environment.
        grace_s: How long the command may take to exit after a stop request.
        time_limit_s: How long the command may run before it is stopped.
        lease: ``(ttl_s, lease_deadline_s)`` of the lease that the command depends on, if any. Report renewals
            with ``SupervisedCommand.set_lease_deadline``.
        stop_taking_jobs: Marks the command as a queue or cron job. It is called from a signal handler when
            this process is asked to stop. If the first stop signal is SIGTERM, it is forwarded only after the
            grace period, so that the job can finish.
        stdin: The command's input, or None to inherit this process's.
    """
    with (
        _buffer_signals() as (handled_signals, buffered_signals),
        spawn_process_group(command, variables, grace_s, lease, stdin) as group,
    ):
        child = SupervisedCommand(group, grace_s, time_limit_s, stop_taking_jobs)
        try:
            for signum in handled_signals:
                signal.signal(
                    signum, child.handle_sigtstp if signum == signal.SIGTSTP else child.forward_signal
                )
            for signum in buffered_signals:
                child.forward_signal(signum)
            yield child
        finally:
            child.stop()
            child.wait(inf)


@contextmanager
def spawn_process_group(
    command: tuple[str, ...],
    variables: Mapping[str, str],
    grace_s: float,
    lease: tuple[float, float] | None,
    stdin: IO[bytes] | None,
) -> Iterator[ProcessGroup]:
    """Start ``command`` in a new process group, guarded by a watchdog until the ``with`` block exits."""
    if lease is None:
        # Without a lease, the watchdog acts only if this process dies. It then waits ``grace_s`` between
        # SIGTERM and SIGKILL.
        group_watchdog = WatchdogProcessHandle(sigterm_lead_s=grace_s, sigkill_lead_s=0)
        lease_deadline_s = inf
    else:
        ttl_s, lease_deadline_s = lease
        group_watchdog = WatchdogProcessHandle(
            sigterm_lead_s=ttl_s * SIGTERM_TTL_FRACTION, sigkill_lead_s=ttl_s * SIGKILL_TTL_FRACTION
        )
    try:
        process = group_watchdog.spawn_command(command, {**os.environ, **variables}, lease_deadline_s, stdin)
        yield ProcessGroup(process, group_watchdog, lease_deadline_s)
    finally:
        group_watchdog.close()


@contextmanager
def _buffer_signals() -> Iterator[tuple[list[int], list[int]]]:
    """Buffer signals while the command starts, and restore the previous handlers when the block exits.

    Yields two lists:

    - The signals to forward to the command. Ignored signals (as under ``nohup``) are left out, so they stay
      ignored, both here and in the command.
    - The buffer of received signals. It starts with SIGTERM if that arrived before the block, for example
      while a job was being claimed.
    """
    buffered_signals: list[int] = []
    handlers = {
        signum: signal.getsignal(signum)
        for signum in (*_STOP_SIGNALS, *_PASS_THROUGH_SIGNALS, signal.SIGTSTP)
    }
    previous_handlers = {signum: handler for signum, handler in handlers.items() if handler != signal.SIG_IGN}
    for signum in previous_handlers:
        signal.signal(signum, lambda signum, frame: buffered_signals.append(signum))
    if has_seen_sigterm(handlers[signal.SIGTERM]):
        buffered_signals.insert(0, signal.SIGTERM)
    try:
        yield list(previous_handlers), buffered_signals
    finally:
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)
