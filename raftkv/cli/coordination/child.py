"""Runs and supervises the COMMAND of ``raftkv lock`` and similar commands.

- The command runs in its own process group. Signals go only to its first process, which knows how to stop its
  workers.
- When that process has exited, the rest of the group gets SIGTERM, and SIGKILL when the grace period ends.
  The command has ended only when the group is gone.
- A watchdog process (``watchdog.py``) stops the group before a lease ends, even if this process is killed or
  suspended.
- On a terminal, the command behaves as if it ran in this process's group (``terminal.py``).
"""

from __future__ import annotations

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

POLL_S = 0.05

# The command gets SIGTERM when this share of the TTL is left of the lease.
SIGTERM_TTL_FRACTION = 1 / 3

# The command gets SIGKILL when this share of the TTL is left.
SIGKILL_TTL_FRACTION = 1 / 20

# The exit code after the time limit is the same as that of timeout(1).
EXIT_TIMED_OUT = 124

# A job that has used up its grace period has this time between SIGTERM and SIGKILL.
_KILL_DELAY_S = 1.0

_ERROR_BYTES = 1024

_WATCHDOG_COMMAND = (sys.executable, "-I", "-S", watchdog.__file__)
_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
_OTHER_SIGNALS = (signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH)
_TERMINAL_SIGNALS = (signal.SIGINT, signal.SIGQUIT, signal.SIGWINCH)


class Watchdog:
    """The process that stops a process group when its lease ends, or when this process dies.

    The watchdog and this process may be killed at once, as by ``pkill -9 -f raftkv``. So they are the only
    writers of a pipe, and the kernel kills the group when that pipe is closed.
    """

    def __init__(self, grace_s: float, margin_s: float) -> None:
        self._timing_args = str(grace_s), str(margin_s)
        self._has_fired = False
        with ExitStack() as pipes:
            self._pipe_reader, self._pipe_writer = pipes.enter_context(_open_pipe())
            self._errors_reader, self._errors_writer = pipes.enter_context(_open_pipe())
            os.set_blocking(self._errors_reader, False)
            self._spawn_process()
            self._pipes = pipes.pop_all()

    def _spawn_process(self) -> None:
        self._process = spawn_tracked_process(
            lambda: subprocess.Popen(
                [*_WATCHDOG_COMMAND, "watch", *self._timing_args],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                bufsize=0,
                pass_fds=(self._pipe_writer,),
                start_new_session=True,
            )
        )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._input, self._output = self._process.stdin, self._process.stdout
        os.set_blocking(self._output.fileno(), False)

    def spawn_command(
        self, command: tuple[str, ...], env: Mapping[str, str], until_s: float, stdin: IO[bytes] | None
    ) -> subprocess.Popen[bytes]:
        """Run ``command`` in its own process group, which is watched from the beginning."""
        # NB: only this process sends deadlines. A deadline from the new process might overwrite a later one.
        self._input.write(_encode_deadline(until_s))
        fds = self._input.fileno(), self._pipe_reader, self._errors_writer
        line = [*_WATCHDOG_COMMAND, "start", *map(str, fds), *command]
        return spawn_tracked_process(
            lambda: subprocess.Popen(line, env=env, stdin=stdin, process_group=0, pass_fds=fds)
        )

    def read_start_error(self) -> str | None:
        """Return why the command couldn't be started, if so. An exit code may also be the command's own."""
        try:
            return os.read(self._errors_reader, _ERROR_BYTES).decode(errors="replace")
        except BlockingIOError:
            return None

    def set_deadline(self, group: int, until_s: float) -> None:
        """Tell the watchdog to let ``group`` run until ``until_s``. Restarts the watchdog if it has ended."""
        line = f"group {group}\n".encode() + _encode_deadline(until_s)
        try:
            self._input.write(line)
        except BrokenPipeError:
            # The watchdog was killed, or has killed the group. Its report is read before it is replaced.
            self.has_fired()
            self._kill()
            self._spawn_process()
            self._input.write(line)

    def has_fired(self) -> bool:
        """Return whether the watchdog has begun to stop the group."""
        if not self._output.closed and self._output.read():
            self._has_fired = True
        return self._has_fired

    def reap(self) -> None:
        """Reap the watchdog if it was killed, because its zombie would hide the zombies of orphans."""
        self._process.poll()

    def close(self) -> None:
        fcntl.fcntl(self._pipe_reader, fcntl.F_SETFL, 0)
        self._kill()
        self._pipes.close()

    def _kill(self) -> None:
        self._process.kill()
        self._process.wait()
        self._input.close()
        self._output.close()


@contextmanager
def _open_pipe() -> Iterator[tuple[int, int]]:
    reader, writer = os.pipe()
    try:
        yield reader, writer
    finally:
        os.close(reader)
        os.close(writer)


def _encode_deadline(until_s: float) -> bytes:
    """Return the line that tells the watchdog a ``time.monotonic()``, in the time of its own clock."""
    suspended_s = watchdog.time_since_boot_s() - time.monotonic()
    return f"until {until_s + suspended_s!r}\n".encode()


class ProcessGroup:
    """The processes of a command. This class acts on them, and ``ChildProcess`` decides when."""

    def __init__(self, process: subprocess.Popen[bytes], watchdog: Watchdog, until_s: float) -> None:
        self._process = process
        self._watchdog = watchdog
        self._terminal = TerminalJobControl(process.pid)
        self._deadline_s = until_s

    def set_deadline(self, until_s: float) -> None:
        if until_s != self._deadline_s:
            self._deadline_s = until_s
            self._watchdog.set_deadline(self._process.pid, until_s)

    def has_lost_lease(self) -> bool:
        """Return whether the watchdog has begun to stop the group, because its lease ends."""
        return self._watchdog.has_fired()

    def read_start_error(self) -> str | None:
        return self._watchdog.read_start_error()

    def poll(self) -> int | None:
        """Return the first process's exit code, or 128 plus the signal that killed it. None means it runs."""
        self._watchdog.reap()
        if self._process.returncode is None:
            pid, status = os.waitpid(self._process.pid, os.WNOHANG | os.WUNTRACED)
            if pid and os.WIFSTOPPED(status):
                self._terminal.on_command_stopped(os.WSTOPSIG(status))
            elif pid:
                self._process.returncode = os.waitstatus_to_exitcode(status)
                self._terminal.reclaim_terminal()
        code = self._process.returncode
        return code if code is None or code >= 0 else 128 - code

    def has_exited(self) -> bool:
        """Return whether all processes of the group have ended.

        Zombies count as ended, because the first process of a container may never reap them.
        """
        if not watchdog.signal_group(self._process.pid, 0):
            return True
        if set(self._read_process_states()) != {b"Z"}:
            return False
        # A process may have been forked while the states were read.
        self.signal_all(signal.SIGKILL)
        return True

    def _read_process_states(self) -> Iterator[bytes]:
        """Yield the state of each process in the group, such as ``Z`` for a zombie. This needs Linux."""
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if os.getpgid(int(path.name)) == self._process.pid:
                    # NB: a process whose first thread has ended looks like a zombie.
                    has_threads = len(list((path / "task").iterdir())) > 1
                    yield b"R" if has_threads else (path / "stat").read_bytes().rpartition(b") ")[2][:1]

    def signal_group_leader(self, number: int) -> None:
        if self._process.returncode is None:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(self._process.pid, number)

    def signal_all(self, number: int) -> None:
        watchdog.signal_group(self._process.pid, number)


class ChildProcess:
    """A running command. Created by ``supervise_command``. Its deadlines are enforced while ``wait`` is called."""

    def __init__(
        self, group: ProcessGroup, grace_s: float, time_limit_s: float, on_stop: Callable[[], object] | None
    ) -> None:
        self._group = group
        self._grace_s = grace_s
        self._time_limit_s = time_limit_s
        self._on_stop = on_stop
        self._limit_at_s = time.monotonic() + time_limit_s
        self._interrupt_at_s = self._kill_at_s = inf
        self._has_group_exited = False

        # The exit code as a shell reports it, once the first process has exited.
        self.exit_code: int | None = None

        # Why the command couldn't be started. It is known together with ``exit_code``.
        self.start_error: str | None = None

        # Whether this process was told to stop.
        self.stop_requested = False

        # Whether that request to stop has cut the command short.
        self.was_interrupted = False

        self.timed_out = False

    @property
    def has_lost_lease(self) -> bool:
        """Whether the command was stopped because its lease ended."""
        return self._group.has_lost_lease()

    @property
    def is_stopping(self) -> bool:
        """Whether the command's grace period has begun."""
        return self._kill_at_s < inf

    def set_deadline(self, until_s: float) -> None:
        """Report that the lease certainly lasts until ``until_s``, by the monotonic clock.

        The call is cheap if the time hasn't changed.
        """
        self._group.set_deadline(until_s)

    def wait(self, timeout_s: float) -> int | None:
        """Wait for the command, and return ``exit_code``, or None if its group still runs after ``timeout_s``."""
        end_s = time.monotonic() + timeout_s
        pause_s = 0.0005 if self.exit_code is None else POLL_S
        while not self._poll_exit():
            left_s = end_s - time.monotonic()
            if left_s <= 0:
                return None
            time.sleep(min(pause_s, left_s))
            pause_s = min(4 * pause_s, POLL_S)
        return self.exit_code

    def stop(self) -> None:
        """Send SIGTERM, and begin the grace period. Does nothing if the grace period has begun."""
        if not self.is_stopping:
            self._signal_with_grace(signal.SIGTERM, self._grace_s)

    def _poll_exit(self) -> bool:
        if self._has_group_exited:
            return True
        if self.exit_code is None:
            if (code := self._group.poll()) is None:
                self._enforce_limits()
            else:
                self.exit_code = EXIT_TIMED_OUT if self.timed_out else code
                self.start_error = self._group.read_start_error()
                self._stop_remaining_processes()
        if time.monotonic() >= self._kill_at_s:
            self._group.signal_all(signal.SIGKILL)
        self._has_group_exited = self.exit_code is not None and self._group.has_exited()
        return self._has_group_exited

    def _enforce_limits(self) -> None:
        now_s = time.monotonic()
        if now_s >= self._interrupt_at_s and not self.is_stopping:
            self.was_interrupted = True
            self._signal_with_grace(signal.SIGTERM, _KILL_DELAY_S)
        elif now_s >= self._limit_at_s and not self.is_stopping:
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

    def _signal_with_grace(self, number: int, grace_s: float) -> None:
        self._schedule_kill(grace_s)
        self._send_signal(number)

        # A suspended process can't act on a signal.
        self._group.signal_all(signal.SIGCONT)

    def _schedule_kill(self, grace_s: float) -> None:
        latest_s = self._interrupt_at_s + _KILL_DELAY_S
        self._kill_at_s = min(self._kill_at_s, time.monotonic() + grace_s, latest_s)

    # -- signals to this process ---------------------------------------------------------------------------

    def forward_signal(self, number: int, frame: FrameType | None = None) -> None:
        """Pass a signal on to the command.

        SIGTERM and SIGINT also begin the grace period. Other signals may only ask for a reload or a report.
        """
        if number not in _STOP_SIGNALS:
            self._send_signal(number)
            if number in (signal.SIGHUP, signal.SIGQUIT) and self._on_stop is not None:
                # Between two jobs, these signals end this process, so they also end it after this job.
                self._on_stop()
            return
        is_first = not self.stop_requested
        self.stop_requested = True
        if is_first and self._on_stop is not None:
            self._on_stop()
            if number == signal.SIGTERM:
                self._interrupt_at_s = time.monotonic() + self._grace_s
                return
        self.was_interrupted |= self.exit_code is None
        self._signal_with_grace(number, self._grace_s)

    def suspend(self, number: int, frame: FrameType | None = None) -> None:
        """Suspend the command together with this process, as for Ctrl-Z. ``fg`` and ``bg`` continue both."""
        self._group.signal_all(number)
        former = signal.signal(number, signal.SIG_DFL)
        os.kill(os.getpid(), number)
        signal.signal(number, former)
        self._group.signal_all(signal.SIGCONT)

    def _send_signal(self, number: int) -> None:
        # A terminal sends Ctrl-C to a whole group. Shells rely on that: they wait for their current command.
        if number in _TERMINAL_SIGNALS and is_in_foreground():
            self._group.signal_all(number)
        else:
            self._group.signal_group_leader(number)


@contextmanager
def supervise_command(
    command: tuple[str, ...],
    variables: Mapping[str, str],
    *,
    grace_s: float,
    time_limit_s: float = inf,
    lease: tuple[float, float] | None = None,
    on_stop: Callable[[], object] | None = None,
    stdin: IO[bytes] | None = None,
) -> Iterator[ChildProcess]:
    """Run ``command`` with additional environment ``variables``.

    At the end of the block, the command is stopped if necessary, and its process group is awaited. If the
    command can't be started, it gets the exit code that a shell would report.

    ``lease`` is the TTL of the lease that the command needs, and the time until which that lease lasts (see
    ``set_deadline``).

    ``on_stop`` makes the command a job. It is called, in a signal handler, when this process is told to stop.
    A job gets the first SIGTERM only after the grace period, so that it can finish.
    """
    with (
        _buffer_signals() as (numbers, kept),
        spawn_process_group(command, variables, grace_s, lease, stdin) as group,
    ):
        running = ChildProcess(group, grace_s, time_limit_s, on_stop)
        try:
            for number in numbers:
                signal.signal(number, running.suspend if number == signal.SIGTSTP else running.forward_signal)
            for number in kept:
                running.forward_signal(number)
            yield running
        finally:
            running.stop()
            running.wait(inf)


@contextmanager
def spawn_process_group(
    command: tuple[str, ...],
    variables: Mapping[str, str],
    grace_s: float,
    lease: tuple[float, float] | None,
    stdin: IO[bytes] | None,
) -> Iterator[ProcessGroup]:
    """Start the processes of a command, which a watchdog watches within the block."""
    if lease is None:
        watchdog = Watchdog(grace_s, 0)
        until_s = inf
    else:
        ttl_s, until_s = lease
        watchdog = Watchdog(ttl_s * SIGTERM_TTL_FRACTION, ttl_s * SIGKILL_TTL_FRACTION)
    try:
        yield ProcessGroup(
            watchdog.spawn_command(command, {**os.environ, **variables}, until_s, stdin), watchdog, until_s
        )
    finally:
        watchdog.close()


@contextmanager
def _buffer_signals() -> Iterator[tuple[list[int], list[int]]]:
    """Yield the signals to pass on to the command, and a list that collects the signals that arrive.

    The list begins with SIGTERM if that came before the block, such as while a job was claimed. Signals that
    are ignored, for example because of ``nohup``, remain ignored, also by the command.
    """
    kept: list[int] = []
    handlers = {
        number: signal.getsignal(number) for number in (*_STOP_SIGNALS, *_OTHER_SIGNALS, signal.SIGTSTP)
    }
    former = {number: handler for number, handler in handlers.items() if handler != signal.SIG_IGN}
    for number in former:
        signal.signal(number, lambda number, frame: kept.append(number))
    if has_seen_sigterm(handlers[signal.SIGTERM]):
        kept.insert(0, signal.SIGTERM)
    try:
        yield list(former), kept
    finally:
        for number, handler in former.items():
            signal.signal(number, handler)
