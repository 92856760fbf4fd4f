"""The command that ``raftkv lock`` and others run while they hold a lease. Rules:

- It runs in its own process group. To stop it, all processes of the group are stopped, and the lease is
  released only afterwards.
- A watchdog process (``watchdog.py``) stops the group in time, even if this process is killed or suspended.
- It behaves as if it ran in our own group: our signals are passed on, and it gets the terminal when it uses
  it (``terminal.py``).
"""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from types import FrameType

from raftkv.cli.coordination import watchdog
from raftkv.cli.coordination.terminal import Terminal

POLL_S = 0.05
GRACE_SHARE = 1 / 3  # of the TTL: from the SIGTERM to the end of the lease
MARGIN_SHARE = 1 / 20  # from the SIGKILL to the end of the lease
_WATCHDOG = (sys.executable, "-I", "-S", watchdog.__file__)
_ENDING = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)
_OTHERS = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH)


class Watchdog:
    """The process that stops a process group when its lease ends, or when this process dies.

    Both processes may be killed at once, as by ``pkill -9 -f raftkv``. So they are the only writers of a pipe
    whose end kills the group.
    """

    def __init__(self, ttl_s: float) -> None:
        self._ttl_s = ttl_s
        self._has_acted = False
        self._pipe_reader, self._pipe_writer = os.pipe()
        self._start()

    def _start(self) -> None:
        shares = (str(self._ttl_s * GRACE_SHARE), str(self._ttl_s * MARGIN_SHARE))
        self._process = subprocess.Popen(
            [*_WATCHDOG, "watch", *shares],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            pass_fds=(self._pipe_writer,),
            start_new_session=True,
        )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._input, self._output = self._process.stdin, self._process.stdout
        os.set_blocking(self._output.fileno(), False)

    def start(
        self, command: tuple[str, ...], env: Mapping[str, str], until_s: float
    ) -> subprocess.Popen[bytes]:
        """Run ``command`` in its own process group, which is watched from the beginning."""
        # NB: only this process tells the time. From the new one, it might arrive after a later time.
        self._input.write(f"until {until_s!r}\n".encode())
        fds = self._input.fileno(), self._pipe_reader
        line = [*_WATCHDOG, "start", *map(str, fds), *command]
        return subprocess.Popen(line, env=env, process_group=0, pass_fds=fds)

    def tell(self, group: int, until_s: float) -> None:
        line = f"group {group}\nuntil {until_s!r}\n".encode()
        try:
            self._input.write(line)
        except BrokenPipeError:  # it was killed, or it has killed the group
            self.has_acted()
            self._kill()
            self._start()
            self._input.write(line)

    def has_acted(self) -> bool:
        """Whether it has stopped the group."""
        if not self._output.closed and self._output.read():
            self._has_acted = True
        return self._has_acted

    def end_group(self) -> None:
        """Stop the group now. ``wait`` returns when it is gone."""
        self._input.close()

    def wait(self) -> None:
        self._process.wait()

    def close(self) -> None:
        """Stop watching: what is left of the group keeps running."""
        fcntl.fcntl(self._pipe_reader, fcntl.F_SETFL, 0)
        self._kill()
        os.close(self._pipe_reader)
        os.close(self._pipe_writer)

    def _kill(self) -> None:
        self._process.kill()
        self._process.wait()
        self._input.close()
        self._output.close()


class Child:
    """A running command and its process group. Created by ``child``."""

    def __init__(self, process: subprocess.Popen[bytes], watchdog: Watchdog, until_s: float) -> None:
        self._process = process
        self._watchdog = watchdog
        self._terminal = Terminal(process.pid)
        self._until_s = until_s
        self._has_exited = False
        self.endings: set[int] = set()  # the signals that have told it to end

    def may_run_until(self, until_s: float) -> None:
        """The lease certainly lives until then, by the monotonic clock. Cheap if nothing has changed."""
        if until_s != self._until_s:
            self._until_s = until_s
            self._watchdog.tell(self._process.pid, until_s)

    def wait(self, timeout_s: float) -> int | None:
        """Its exit code, or 128 plus the signal that killed it, as in a shell; None: it still runs."""
        end_s, pause_s = time.monotonic() + timeout_s, 0.0005
        while True:
            pid, status = os.waitpid(self._process.pid, os.WNOHANG | os.WUNTRACED)
            if pid and os.WIFSTOPPED(status):
                self._terminal.stopped(os.WSTOPSIG(status))
            elif pid:
                self._has_exited = True
                code = self._process.returncode = os.waitstatus_to_exitcode(status)
                return code if code >= 0 else 128 - code
            left_s = end_s - time.monotonic()
            if left_s <= 0:
                return None
            time.sleep(min(pause_s, left_s))
            pause_s = min(2 * pause_s, POLL_S)

    def finish(self) -> bool:
        """Stop the rest of the group, unless the command has exited by itself: it may leave processes
        running. Returns whether it was stopped because its lease ended.
        """
        was_lost = self._watchdog.has_acted()
        if was_lost or self.endings or not self._has_exited:
            self._watchdog.end_group()
            while not self._has_exited:
                self.wait(POLL_S)
            self._watchdog.wait()
        self._terminal.take_back()
        return was_lost

    # -- signals to this process ---------------------------------------------------------------------------

    def pass_on(self, number: int, frame: FrameType | None = None) -> None:
        if number in _ENDING:
            self.endings.add(number)
        self._send(number)

    def suspend(self, number: int, frame: FrameType | None = None) -> None:
        """Ctrl-Z stops both; ``fg`` and ``bg`` continue both."""
        self._send(number)
        former = signal.signal(number, signal.SIG_DFL)
        os.kill(os.getpid(), number)
        signal.signal(number, former)
        self._send(signal.SIGCONT)

    def _send(self, number: int) -> None:
        if not self._has_exited:
            with suppress(ProcessLookupError, PermissionError):  # PermissionError: only zombies, on macOS
                os.killpg(self._process.pid, number)


@contextmanager
def child(
    command: tuple[str, ...], variables: Mapping[str, str], *, ttl_s: float, until_s: float
) -> Iterator[Child]:
    """Run ``command`` with additional environment ``variables``, for a lease of ``ttl_s`` seconds that lives
    at least until ``until_s`` (see ``may_run_until``). At the end of the block, its process group is stopped,
    unless the command has exited by itself. If it can't be started, its exit code is that of a shell.
    """
    watchdog = Watchdog(ttl_s)
    try:
        with _signals_kept() as (numbers, kept):
            process = watchdog.start(command, {**os.environ, **variables}, until_s)
            running = Child(process, watchdog, until_s)
            try:
                for number in numbers:
                    signal.signal(number, running.suspend if number == signal.SIGTSTP else running.pass_on)
                for number in kept:
                    running.pass_on(number)
                yield running
            finally:
                running.finish()
    finally:
        watchdog.close()


@contextmanager
def _signals_kept() -> Iterator[tuple[list[int], list[int]]]:
    """The signals to pass on to the command, and a list of those that arrive within the block.

    NB: signals that are ignored, for example because of ``nohup``, remain ignored, also by the command.
    """
    kept: list[int] = []
    handlers = {number: signal.getsignal(number) for number in (*_ENDING, *_OTHERS, signal.SIGTSTP)}
    former = {number: handler for number, handler in handlers.items() if handler != signal.SIG_IGN}
    for number in former:
        signal.signal(number, lambda number, frame: kept.append(number))
    try:
        yield list(former), kept
    finally:
        for number, handler in former.items():
            signal.signal(number, handler)
