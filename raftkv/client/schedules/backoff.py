"""The delay before a schedule retries a run, and the delay that this causes for the next run.

Retries hold up later runs, so the delay depends on the schedule's interval and on its next due time.
"""

from collections.abc import Iterable
from datetime import datetime

from raftkv.base.durations import Duration, to_seconds
from raftkv.client.retry_state import compute_backoff_s
from raftkv.client.schedules.cron import ScheduleExpression
from raftkv.protocol.schedules import StoredRun

# The default backoff is this share of the interval, within these bounds. Five attempts then span a quarter
# of the interval, from 15 seconds to 15 minutes.
_INTERVAL_SHARE = 1 / 60
_MIN_DEFAULT_BACKOFF_S = 1.0
_MAX_DEFAULT_BACKOFF_S = 60.0
_MAX_DELAY_S = 3600.0
# The longest backoff that can extend past the next due time.
_MAX_SHORT_DELAY_S = 60.0


def parse_backoff_s(backoff: Duration | None) -> float | None:
    """Return ``backoff`` in seconds, or None for the default. Raises ``ValueError`` or ``TypeError``."""
    if backoff is None:
        return None
    if (backoff_s := to_seconds(backoff)) > _MAX_DELAY_S:
        raise ValueError(f"a schedule's backoff can be at most an hour, got {backoff!r}")
    return backoff_s


def compute_retry_wait_s(
    record: StoredRun, cron: ScheduleExpression, *, backoff_s: float | None, next_due_at_s: float, now: float
) -> float:
    """Return the seconds from ``now`` until the attempt after ``record``. Times are Unix times."""
    used_attempts = record["used"]
    if not used_attempts:
        return 0.0
    short_delay_s = compute_backoff_s(used_attempts, max_s=_MAX_SHORT_DELAY_S)
    ended = record.get("ended")
    # An interruption says nothing about the function, so there is no cause to wait out.
    if record["status"] != "failed" or ended is None:
        return short_delay_s

    if backoff_s is None:
        due_at_s = datetime.fromisoformat(record["due"]).timestamp()
        interval_s = cron.next_due_after(due_at_s) - due_at_s
        backoff_s = min(max(_MIN_DEFAULT_BACKOFF_S, interval_s * _INTERVAL_SHARE), _MAX_DEFAULT_BACKOFF_S)
    # Count from the failure, so that a takeover doesn't restart the wait. The clocks may have been set back.
    ended_at_s = min(now, datetime.fromisoformat(ended).timestamp())
    max_delay_s = max(short_delay_s, next_due_at_s - ended_at_s)
    delay_s = min(compute_backoff_s(used_attempts, backoff_s, _MAX_DELAY_S), max_delay_s)
    return max(0.0, ended_at_s + delay_s - now)


def compute_excused_delay_s(records: Iterable[StoredRun], due_at_s: float) -> float:
    """Return the seconds since ``due_at_s`` that were spent on manual runs, retries and their backoff.

    ``records`` are oldest first. An attempt whose scheduler died isn't excused, because its end is unknown.
    """
    intervals: list[tuple[float, float]] = []
    previous_end_s = None
    for record in records:
        start_s = datetime.fromisoformat(record["started"]).timestamp()
        ended = record.get("ended")
        end_s = None if ended is None else datetime.fromisoformat(ended).timestamp()
        is_retry = record.get("attempt", 1) > 1
        if is_retry and previous_end_s is not None:
            # The rest of a longer gap is an outage or a pause.
            intervals.append((previous_end_s, min(start_s, previous_end_s + _MAX_SHORT_DELAY_S)))
        if (is_retry or record.get("manual")) and end_s is not None:
            intervals.append((start_s, end_s))
        previous_end_s = end_s
    return sum(max(0.0, end_s - max(start_s, due_at_s)) for start_s, end_s in intervals)
