"""The tracebacks that are stored with failed jobs. They never have local variables."""

from __future__ import annotations

import sys
from traceback import format_exception, format_stack


def traceback_of(error: BaseException) -> str:
    """Returns the traceback from the user's function on, or "" if raftkv alone has raised the error."""
    trace = error.__traceback__
    while trace is not None and str(trace.tb_frame.f_globals.get("__name__")).startswith("raftkv."):
        trace = trace.tb_next
    return "" if trace is None else "".join(format_exception(type(error), error, trace))


def stack_of(thread_id: int) -> str:
    """Returns where a thread is now, or "" if that is unknown, as for a greenlet."""
    frame = sys._current_frames().get(thread_id)
    return "" if frame is None else "".join(["Stack (most recent call last):\n", *format_stack(frame)])
