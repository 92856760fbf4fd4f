"""A standard error stream that never blocks, for processes that must outlast the reader of their log.

- A thread writes the lines. The descriptor stays blocking, because other processes may share it.
- If too many lines wait, the oldest are dropped, and a line in their place says how many. So the last words
  before an exit are kept.
- An exit waits for the reader, but only briefly. Later lines, such as those of other exit handlers, are
  written directly, because the thread may not run any more.
- A regular file has no reader to wait for. It is written directly, so that a crash loses no line.
"""

from __future__ import annotations

import atexit
import io
import os
import select
import stat
import sys
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from raftkv.base.text import format_count

_MAX_BUFFERED_BYTES = 1 << 20

# An exit waits this long for all lines, and then as long again for the last few.
_EXIT_WAIT_S = 1.0
_EXIT_TAIL_LINES = 10


def _format_dropped_warning(lines: int) -> str:
    return f"Warning: {format_count(lines, 'line')} dropped, because stderr wasn't read in time"


def install_nonblocking_stderr(describe_dropped: Callable[[int], str] = _format_dropped_warning) -> None:
    """Replace ``sys.stderr`` for the rest of this process, unless the program has replaced it already.

    ``describe_dropped`` returns the line that stands for a number of dropped lines, without its newline.
    """
    stream = sys.__stderr__
    if stream is None or sys.stderr is not stream or stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
        return
    writer = BackgroundLineWriter(stream.fileno(), describe_dropped)
    sys.stderr = io.TextIOWrapper(writer, "utf-8", "backslashreplace", line_buffering=True)
    atexit.register(writer.flush_at_exit)


class BackgroundLineWriter(io.RawIOBase):
    """Writes to a descriptor in a thread. What one call of ``write`` passes is kept or dropped as a whole."""

    name = "<stderr>"

    def __init__(self, fd: int, describe_dropped: Callable[[int], str]) -> None:
        self._fd = fd
        self._describe_dropped = describe_dropped
        self._buffer: deque[bytes] = deque()
        self._buffered_bytes = 0

        # This many lines are missing before those that wait.
        self._dropped_lines = 0
        self._is_writing = False
        self._is_finished = False

        # Whether the exit has waited for the reader in vain.
        self._has_timed_out = False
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
        if self._is_finished:
            self._write_directly(lines)
            return len(lines)
        with self._condition:
            self._buffer.append(lines)
            self._buffered_bytes += len(lines)
            while self._buffered_bytes > _MAX_BUFFERED_BYTES and len(self._buffer) > 1:
                self._drop_oldest()
            self._condition.notify_all()

            # The thread starts only now, when a node has set the size of its stacks. If the process is short
            # of threads, the next line tries again.
            if self._thread.ident is None:
                with suppress(RuntimeError):
                    self._thread.start()
        return len(lines)

    def flush_at_exit(self) -> None:
        """Wait until all lines are written, or the last few if the reader is slow, or give up."""
        with self._condition:
            if not self._condition.wait_for(self._is_idle, _EXIT_WAIT_S):
                while len(self._buffer) > _EXIT_TAIL_LINES:
                    self._drop_oldest()
                self._has_timed_out = not self._condition.wait_for(self._is_idle, _EXIT_WAIT_S)
            self._is_finished = True

    def _write_directly(self, data: bytes) -> None:
        """Write without the thread, and give up for good if the reader makes it wait too long."""
        with suppress(OSError):
            while data and not self._has_timed_out:
                if select.select([], [self._fd], [], _EXIT_WAIT_S)[1]:
                    # A pipe that is writable takes this much without blocking.
                    data = data[os.write(self._fd, data[: select.PIPE_BUF]) :]
                else:
                    self._has_timed_out = True

    def _is_idle(self) -> bool:
        return not (self._buffer or self._is_writing)

    def _pop_oldest(self) -> bytes:
        lines = self._buffer.popleft()
        self._buffered_bytes -= len(lines)
        return lines

    def _drop_oldest(self) -> None:
        self._dropped_lines += self._pop_oldest().count(b"\n")

    def _write_loop(self) -> None:
        # This many lines are missing that no line has reported yet.
        missing = 0
        while True:
            with self._condition:
                self._is_writing = False
                self._condition.notify_all()
                self._condition.wait_for(lambda: self._buffer)
                self._is_writing = True
                lines = self._pop_oldest()
                missing += self._dropped_lines
                self._dropped_lines = 0
            try:
                if missing:
                    self._write_all(f"{self._describe_dropped(missing)}\n".encode())
                    missing = 0
                self._write_all(lines)
            except OSError:
                # The reader is gone. A named pipe may get another one.
                missing += lines.count(b"\n")

    def _write_all(self, data: bytes) -> None:
        while data:
            try:
                data = data[os.write(self._fd, data) :]
            except BlockingIOError:
                # Another process has made the descriptor non-blocking.
                select.select([], [self._fd], [])
