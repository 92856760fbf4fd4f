"""The terminal, for a command in its own process group.

A shell gives the terminal to our process group, which may have other members (``raftkv lock ... | less``). So
the command gets it only when it reads from it or changes its mode: the kernel stops the command then. From
that moment, only the command receives Ctrl-C and Ctrl-Z.
"""

from __future__ import annotations

import os
import signal
from contextlib import suppress


def is_in_foreground() -> bool:
    """Whether this process has a terminal, and gets its Ctrl-C."""
    try:
        with open("/dev/tty", "rb", buffering=0) as terminal:  # noqa: PTH123 - a device
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False


class Terminal:
    def __init__(self, group: int) -> None:
        """``group``: the command's."""
        self._group = group
        self._is_given = False

    def stopped(self, number: int) -> None:
        """The command was stopped by signal ``number``."""
        if number in (signal.SIGTTIN, signal.SIGTTOU):
            self._is_given = self._give(os.getpgrp(), self._group)
            if not self._is_given:
                os.killpg(0, number)  # we are in the background: wait for ``fg``
        elif self._is_given and number == signal.SIGTSTP:  # Ctrl-Z
            self.take_back()
            os.killpg(0, number)  # stop the complete job, as the terminal would
        else:
            return  # by another process, which will resume it
        with suppress(ProcessLookupError):
            os.killpg(self._group, signal.SIGCONT)

    def take_back(self) -> None:
        """Take the terminal back from the command, if it has it."""
        if self._is_given:
            self._is_given = False
            self._give(self._group, os.getpgrp())

    def _give(self, owner: int, group: int) -> bool:
        """Move the terminal from one process group to another; False: ``owner`` doesn't have it."""
        try:
            terminal = os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY)
        except OSError:
            return False
        # NB: a process in the background would be stopped for this.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGTTOU,))
        try:
            if os.tcgetpgrp(terminal) != owner:
                return False
            os.tcsetpgrp(terminal, group)
        except OSError:
            return False
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            os.close(terminal)
        return True
