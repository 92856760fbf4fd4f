"""Priority prefixes for the lines that go to systemd's journal, which removes them. See sd-daemon(3)."""

import logging
import os
import sys

# The syslog priority for each level of ``logging``, highest level first.
_PRIORITIES = {logging.CRITICAL: 2, logging.ERROR: 3, logging.WARNING: 4, logging.INFO: 6}
_DEBUG_PRIORITY = 7


def is_stderr_journal() -> bool:
    """Return whether stderr is the stream that ``JOURNAL_STREAM`` names, as ``DEVICE:INODE``.

    The variable alone proves nothing, because a child process inherits it even if its stderr is redirected.
    """
    journal_stream = os.environ.get("JOURNAL_STREAM")
    if not journal_stream or sys.stderr is None:
        return False
    try:
        status = os.fstat(sys.stderr.fileno())
    except OSError, ValueError:
        return False
    return journal_stream == f"{status.st_dev}:{status.st_ino}"


def add_journal_priority(text: str, level: int) -> str:
    """Return ``text`` for stderr: unchanged, or for the journal with the priority of a ``logging`` level.

    Each line gets the prefix, because each becomes an entry. ``text`` must not end with a newline.
    """
    if not is_stderr_journal():
        return text
    priority = next((value for least, value in _PRIORITIES.items() if level >= least), _DEBUG_PRIORITY)
    return "\n".join(f"<{priority}>{line}" for line in text.split("\n"))
