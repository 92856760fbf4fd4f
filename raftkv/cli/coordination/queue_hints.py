"""Warnings about mistyped queue names.

An unknown name can't be treated as an error, because an empty queue may have no keys either.
"""

import re
from difflib import get_close_matches

from raftkv import Client, RaftkvError
from raftkv.cli.client_log import warn_on_stderr
from raftkv.cli.output import escape_text, quote_for_shell

# Timeout for each request of the check. It is short, because in an outage it delays the command's own error.
_TIMEOUT_S = 2.0
_MIN_SIMILARITY = 0.75
_MAX_SUGGESTIONS = 3


def warn_if_unknown_queue(client: Client, name: str, *, may_be_new: bool = False) -> None:
    """Warn if the name may be mistyped, because the queue shows no sign of use.

    With ``may_be_new``, warn only if a similar name exists.
    """
    timeout_s = min(_TIMEOUT_S, client.timeout_s)
    try:
        stats = client.queue(name).stats(timeout=timeout_s)
        if stats.waiting or stats.delayed or stats.running or stats.dead:
            return
        queues = client.queues(timeout=timeout_s)
    except RaftkvError:
        # The command itself may still succeed, for example for a user with write-only permission.
        return

    # An empty queue is listed if it has a live worker, which confirms the name. It is also
    # listed if it is paused or has a limit, but that may have been done with the same typo.
    if name in queues and not stats.paused and (stats.worker_count or not stats.max_running):
        return
    similar = [escape_text(other) for other in queues if _is_similar_name(name, other)]
    problem = f"Warning: the queue {escape_text(name)} is unknown or empty."
    if similar:
        warn_on_stderr(f"{problem} Did you mean {' or '.join(similar[:_MAX_SUGGESTIONS])}?")
    elif not may_be_new:
        warn_on_stderr(f"{problem} To see all queues, run: raftkv queue list")


def warn_if_schedule_name(client: Client, name: str, cron_option: str) -> None:
    """Warn if a schedule has this name, because the user may have meant ``raftkv cron NAME cron_option``."""
    try:
        schedules = client.schedules(timeout=min(_TIMEOUT_S, client.timeout_s))
    except RaftkvError:
        return
    if name in schedules:
        shown_name = escape_text(name)
        warn_on_stderr(
            f"Warning: the schedule {shown_name} isn't affected, only the queue of that name. "
            f"For the schedule, run: raftkv cron {quote_for_shell(name)} {cron_option}"
        )


def _is_similar_name(name: str, other: str) -> bool:
    """Check whether ``name`` could be ``other`` with a typo, or without a namespace such as ``django.``."""
    # Numbered queues, such as mail-1 and mail-2, are distinct on purpose.
    if re.split(r"\d+", name) == re.split(r"\d+", other):
        return False
    # Compare the dot-separated parts from the right, ignoring any extra leading parts of the longer name.
    parts = zip(reversed(name.lower().split(".")), reversed(other.lower().split(".")), strict=False)
    return all(get_close_matches(part, [other_part], cutoff=_MIN_SIMILARITY) for part, other_part in parts)
