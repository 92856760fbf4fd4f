"""Shares the terminal with a command that runs in its own process group.

A shell gives the terminal to our process group, which may have other members (``raftkv lock ... | less``). So
the command gets the terminal only when it tries to read from the terminal or to change its mode. We notice
that because the kernel then stops the command. From that moment, only the command receives Ctrl-C and Ctrl-Z.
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


class TerminalJobControl:
    """Gives the terminal to the command's process group ``group`` when the command needs it."""

    def __init__(self, group: int) -> None:
        self._group = group
        self._is_command_in_foreground = False

    def on_command_stopped(self, number: int) -> None:
        """React after the command was stopped by the signal ``number``."""
        if number in (signal.SIGTTIN, signal.SIGTTOU):
            self._is_command_in_foreground = self._set_foreground_group(os.getpgrp(), self._group)
            if not self._is_command_in_foreground:
                # This process is in the background, so it stops too, and waits for ``fg``.
                os.killpg(0, number)
        elif self._is_command_in_foreground and number == signal.SIGTSTP:
            # The user has pressed Ctrl-Z. Stop the whole job, as the terminal would.
            self.reclaim_terminal()
            os.killpg(0, number)
        else:
            # Another process has stopped the command, and will resume it.
            return
        with suppress(ProcessLookupError):
            os.killpg(self._group, signal.SIGCONT)

    def reclaim_terminal(self) -> None:
        """Take the terminal back from the command, if it has it."""
        if self._is_command_in_foreground:
            self._is_command_in_foreground = False
            self._set_foreground_group(self._group, os.getpgrp())

    def _set_foreground_group(self, owner: int, group: int) -> bool:
        """Move the terminal from the process group ``owner`` to ``group``. Returns whether that succeeded."""
        try:
            terminal = os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY)
        except OSError:
            return False
        # SIGTTOU is blocked, because it would stop a background process that changes the terminal's owner.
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
