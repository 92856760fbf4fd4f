"""Formats the tracebacks that are stored with failed jobs. They never include local variables."""

import re
import sys
from itertools import groupby
from traceback import format_exception, format_stack

from raftkv.protocol.queues import MAX_TRACEBACK_CHARACTERS, escape_surrogates

# Matches the start of a stack frame, including the "|" margin inside an exception group.
_FRAME_PATTERN = re.compile(r'[ |]+File "')

# A long message keeps this many characters at each end.
_CHARACTERS_PER_END = 500


def format_user_traceback(error: BaseException) -> str:
    """Return the traceback starting at the user's function, or "" if all frames are in raftkv.

    A job stores only the end of an oversized traceback, so its messages are shortened to keep the frames.
    """
    trace = error.__traceback__
    while trace is not None and str(trace.tb_frame.f_globals.get("__name__")).startswith("raftkv."):
        trace = trace.tb_next
    if trace is None:
        return ""
    chunks = [escape_surrogates(chunk) for chunk in format_exception(type(error), error, trace)]
    if sum(map(len, chunks)) <= MAX_TRACEBACK_CHARACTERS:
        return "".join(chunks)

    # Shorten all text between two frames together, because each line of an exception's notes (``add_note``)
    # is a separate chunk.
    sections = groupby(chunks, key=lambda chunk: bool(_FRAME_PATTERN.match(chunk)))
    return "".join(
        "".join(section) if is_frame else _truncate_middle("".join(section)) for is_frame, section in sections
    )


def _truncate_middle(message: str) -> str:
    omitted_count = len(message) - 2 * _CHARACTERS_PER_END
    marker = f" [... {omitted_count:,} characters omitted ...] "
    if omitted_count <= len(marker):
        return message
    return message[:_CHARACTERS_PER_END] + marker + message[-_CHARACTERS_PER_END:]


def format_thread_stack(thread_id: int) -> str:
    """Return a thread's current stack, or "" if it is unavailable, as for a greenlet."""
    frame = sys._current_frames().get(thread_id)
    return "" if frame is None else "".join(["Stack (most recent call last):\n", *format_stack(frame)])
