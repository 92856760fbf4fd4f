"""Terminal job control for a command that runs in its own process group.

The shell makes our process group the foreground group. That group may have other members
(``raftkv lock ... | less``), so the command gets the terminal only on demand: when it tries to read from the
terminal or change its mode, the kernel stops it with SIGTTIN or SIGTTOU, and we move it to the foreground.
From then on, only the command receives Ctrl-C and Ctrl-Z.
"""

import os
import signal
from contextlib import suppress

# For ``os.killpg``, 0 means the caller's process group.
_OWN_PGID = 0


def is_in_foreground() -> bool:
    """Return whether this process is in a terminal's foreground group, and thus receives Ctrl-C."""
    try:
        with open("/dev/tty", "rb", buffering=0) as terminal:  # noqa: PTH123 - a device
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False


class TerminalJobControl:
    """Moves a command's process group to the terminal's foreground on demand, and back."""

    def __init__(self, command_pgid: int) -> None:
        self._command_pgid = command_pgid
        self._is_command_in_foreground = False

    def on_command_suspended(self, signum: int) -> None:
        """Handle the suspension of the command by the signal ``signum``."""
        if signum in (signal.SIGTTIN, signal.SIGTTOU):
            self._is_command_in_foreground = self._try_transfer_terminal(os.getpgrp(), self._command_pgid)
            if not self._is_command_in_foreground:
                # This process is in the background, so suspend its group too, until the user runs ``fg``.
                os.killpg(_OWN_PGID, signum)
        elif self._is_command_in_foreground and signum == signal.SIGTSTP:
            # The user pressed Ctrl-Z. Suspend the whole shell job, as the terminal would.
            self.reclaim_terminal()
            os.killpg(_OWN_PGID, signum)
        else:
            # Another process suspended the command, and is responsible for resuming it.
            return

        # Resume the command. If this process suspended itself above, it gets here after ``fg`` or ``bg``.
        with suppress(ProcessLookupError):
            os.killpg(self._command_pgid, signal.SIGCONT)

    def reclaim_terminal(self) -> None:
        """Take the terminal back if the command is in the foreground."""
        if self._is_command_in_foreground:
            self._is_command_in_foreground = False
            self._try_transfer_terminal(self._command_pgid, os.getpgrp())

    def _try_transfer_terminal(self, from_pgid: int, to_pgid: int) -> bool:
        """Make ``to_pgid`` the foreground group if ``from_pgid`` is now, and return whether that worked."""
        try:
            terminal_fd = os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY)
        except OSError:
            return False
        # Block SIGTTOU, which would suspend a background process that changes the foreground group.
        previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGTTOU,))
        try:
            if os.tcgetpgrp(terminal_fd) != from_pgid:
                return False
            os.tcsetpgrp(terminal_fd, to_pgid)
        except OSError:
            return False
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
            os.close(terminal_fd)
        return True
