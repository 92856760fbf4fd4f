"""A non-blocking stderr, for processes that must keep running if their log reader stalls or exits.

- A background thread writes the lines. The file descriptor stays in blocking mode, because other processes
  may share it.
- If the buffer overflows, the oldest lines are replaced by a line that reports how many were dropped. This
  preserves the final messages before an exit.
- At exit, the process waits briefly for the reader. Later output, for example from other exit handlers, is
  written directly, because the thread may no longer run.
- A regular file can't be blocked by a reader. It is written directly, so that a crash loses no lines.
"""

import atexit
import io
import logging
import os
import select
import stat
import sys
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from raftkv.base.journal import add_journal_priority
from raftkv.base.text import format_count

_MAX_BUFFERED_BYTES = 1 << 20

# At exit, wait this long for the whole buffer, and then as long again for its last few lines.
_EXIT_WAIT_S = 1.0
_EXIT_TAIL_LINES = 10


def _format_dropped_lines_warning(line_count: int) -> str:
    text = f"Warning: {format_count(line_count, 'line')} dropped, because stderr wasn't read in time"
    return add_journal_priority(text, logging.WARNING)


def install_nonblocking_stderr(
    describe_dropped: Callable[[int], str] = _format_dropped_lines_warning,
) -> None:
    """Permanently replace ``sys.stderr``, unless it is a regular file or has already been replaced.

    ``describe_dropped`` formats the notice about a number of dropped lines, without a trailing newline.
    """
    stream = sys.__stderr__
    if stream is None or sys.stderr is not stream:
        return
    is_regular_file = stat.S_ISREG(os.fstat(stream.fileno()).st_mode)
    if is_regular_file:
        return
    writer = BackgroundLineWriter(stream.fileno(), describe_dropped)
    sys.stderr = io.TextIOWrapper(writer, "utf-8", "backslashreplace", line_buffering=True)
    atexit.register(writer.flush_at_exit)


class BackgroundLineWriter(io.RawIOBase):
    """Writes to a file descriptor from a thread. Each ``write`` is either kept or dropped as a whole."""

    name = "<stderr>"

    def __init__(self, fd: int, describe_dropped: Callable[[int], str]) -> None:
        self._fd = fd
        self._describe_dropped = describe_dropped
        self._buffer: deque[bytes] = deque()
        self._buffered_bytes = 0

        # Lines dropped from the front of the buffer since the thread last took this count to report it.
        self._dropped_line_count = 0
        self._is_writing = False
        # Whether ``flush_at_exit`` has run, after which writes bypass the thread.
        self._is_exiting = False

        self._has_exit_wait_timed_out = False
        self._condition = threading.Condition()
        self._thread = threading.Thread(target=self._write_loop, name="raftkv-stderr", daemon=True)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._fd

    def isatty(self) -> bool:
        return os.isatty(self._fd)

    def write(self, data: Any) -> int:
        lines = bytes(data)
        if self._is_exiting:
            self._write_during_exit(lines)
            return len(lines)
        with self._condition:
            self._buffer.append(lines)
            self._buffered_bytes += len(lines)
            while self._buffered_bytes > _MAX_BUFFERED_BYTES and len(self._buffer) > 1:
                self._drop_oldest()
            self._condition.notify_all()

            # Start the thread lazily, after the node has set the thread stack size. If no thread can be
            # created, the next write tries again.
            if self._thread.ident is None:
                with suppress(RuntimeError):
                    self._thread.start()
        return len(lines)

    def flush_at_exit(self) -> None:
        """Wait briefly for the buffer to drain. If the reader is slow, try to write just the last lines."""
        with self._condition:
            if not self._condition.wait_for(self._is_idle, _EXIT_WAIT_S):
                while len(self._buffer) > _EXIT_TAIL_LINES:
                    self._drop_oldest()
                self._has_exit_wait_timed_out = not self._condition.wait_for(self._is_idle, _EXIT_WAIT_S)
            self._is_exiting = True

    def _write_during_exit(self, data: bytes) -> None:
        """Write from the calling thread. After one timeout, all further output is discarded."""
        with suppress(OSError):
            while data and not self._has_exit_wait_timed_out:
                _, writable_fds, _ = select.select([], [self._fd], [], _EXIT_WAIT_S)
                if writable_fds:
                    # A writable pipe accepts ``PIPE_BUF`` bytes without blocking.
                    written_bytes = os.write(self._fd, data[: select.PIPE_BUF])
                    data = data[written_bytes:]
                else:
                    self._has_exit_wait_timed_out = True

    def _is_idle(self) -> bool:
        return not (self._buffer or self._is_writing)

    def _pop_oldest(self) -> bytes:
        lines = self._buffer.popleft()
        self._buffered_bytes -= len(lines)
        return lines

    def _drop_oldest(self) -> None:
        self._dropped_line_count += self._pop_oldest().count(b"\n")

    def _write_loop(self) -> None:
        unreported_drops = 0
        while True:
            with self._condition:
                self._is_writing = False
                self._condition.notify_all()
                self._condition.wait_for(lambda: self._buffer)
                self._is_writing = True
                lines = self._pop_oldest()
                unreported_drops += self._dropped_line_count
                self._dropped_line_count = 0
            try:
                if unreported_drops:
                    self._write_all(f"{self._describe_dropped(unreported_drops)}\n".encode())
                    unreported_drops = 0
                self._write_all(lines)
            except OSError:
                # The reader is gone. Keep going, because a named pipe may get a new reader.
                unreported_drops += lines.count(b"\n")

    def _write_all(self, data: bytes) -> None:
        while data:
            try:
                written_bytes = os.write(self._fd, data)
                data = data[written_bytes:]
            except BlockingIOError:
                # Another process has made the descriptor non-blocking.
                select.select([], [self._fd], [])
