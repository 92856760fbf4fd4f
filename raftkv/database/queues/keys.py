"""The keys of a queue. Each begins with ``queues/{NAME}/``.

| key | value |
|---|---|
| ``jobs/DUE-ID-ATTEMPTS`` | a job: due at this time in µs, after so many attempts |
| ``jobs/DUE-ID-ATTEMPTS.CRASHES`` | the same, if the last so many attempts ended with their worker |
| ``jobs/.../claim`` | empty, and attached to the lease of the job's worker |
| ``ids/ID`` | the rest of the job's key after ``jobs/`` |
| ``later/DUE-ID`` | the priority of a delayed job, unless that is 0 |
| ``dead/ID`` | a job that has used up its attempts |
| ``errors/ID`` | the last failure of that dead letter (``failures.py``) |
| ``failures/ID`` | the last failure of a job that isn't dead. A node of 0.2.0 leaves it behind |
| ``workers/LEASE`` | the name of a worker, attached to its lease. The lease's first claim writes it |
| ``paused`` | empty. It exists while the queue is paused |
| ``jobs/waiting/...``, ``jobs/handed/...`` | ignored. Data that 0.1.0 has written may have them |

A job has one key in ``ids/``, and one in ``jobs/``, or two while it runs. So counting the keys of ranges
tells how many jobs run.

The times before September 2020 are divided into a *band* for each priority other than 0. When a job with a
priority is due, its DUE is the start of its band plus the time in ms. So the order of the keys is the order
of priorities, except that priority 0 comes last. A band has only one DUE for each ms, so quick puts run ahead
of the clock. A job therefore always gets a DUE after the last one in its band.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from raftkv.base.queues import MAX_ATTEMPTS, MAX_PRIORITY
from raftkv.state_machine.store.store import prefix_end

QUEUES_PREFIX = b"queues/{"

# A job without a delay is dated back by this much, so that it is also due by a clock that is a little behind.
BACKDATE_US = 1_000_000
_BAND_WIDTH = 8 * 10**12
_LOW_BANDS_START = MAX_PRIORITY * _BAND_WIDTH
_BANDS_END = 2 * MAX_PRIORITY * _BAND_WIDTH
_JOB_KEY_RE = re.compile(rb"([0-9]{17})-(.*)-([0-9]{1,7})(?:\.([0-9]{1,7}))?", re.DOTALL)

KeyRange = tuple[bytes, bytes]


class JobKey(NamedTuple):
    """The parts of a job's key."""

    due: int
    id: bytes
    attempts: int = 0
    crashes: int = 0

    def __bytes__(self) -> bytes:
        crashes = b".%d" % self.crashes if self.crashes else b""
        return b"%017d-%b-%d%b" % (self.due, self.id, self.attempts, crashes)

    @property
    def priority(self) -> int:
        """The priority of the job's band. It is 0 for a delayed job."""
        band = self.due // _BAND_WIDTH
        return 0 if self.due >= _BANDS_END else MAX_PRIORITY - band - (band >= MAX_PRIORITY)

    @property
    def due_us(self) -> int:
        return self.due if self.due >= _BANDS_END else self.due % _BAND_WIDTH * 1000

    @property
    def next_band_start(self) -> int:
        """The first DUE after the job's band."""
        return (self.due // _BAND_WIDTH + 1) * _BAND_WIDTH

    @staticmethod
    def parse(name: bytes) -> JobKey:
        """Parses what follows ``jobs/``.

        A key that no put has made has no attempts left. If it sorts among the due jobs, it becomes a dead
        letter. Otherwise, it is never due.
        """
        if (found := _JOB_KEY_RE.fullmatch(name)) is None:
            return JobKey(10**17 - 1, name, MAX_ATTEMPTS, MAX_ATTEMPTS)
        due, job_id, attempts, crashes = found.groups()
        return JobKey(int(due), job_id, int(attempts), int(crashes or 0))


def encode_priority_due(priority: int, due_ms: int) -> int:
    """Returns the DUE of a job that is due since ``due_ms``, and has a priority other than 0."""
    return (MAX_PRIORITY - priority - (priority < 0)) * _BAND_WIDTH + due_ms


def priority_band_range(priority: int) -> range:
    """Returns all DUEs of a priority other than 0."""
    return range(encode_priority_due(priority, 0), encode_priority_due(priority, _BAND_WIDTH))


class QueueKeyLayout:
    """The keys and ranges of one queue."""

    def __init__(self, name: bytes) -> None:
        self.prefix = prefix = QUEUES_PREFIX + name + b"}/"
        self.end = prefix_range_end(prefix)
        self.jobs = prefix + b"jobs/"

        # The character ":" sorts right after the digits, with which the names of jobs begin.
        self.jobs_end = self.jobs + b":"
        self.ids = prefix + b"ids/"
        self.later = prefix + b"later/"
        self.dead = prefix + b"dead/"
        self.errors = prefix + b"errors/"
        self.failures = prefix + b"failures/"
        self.paused = prefix + b"paused"

    def key_for_due_time(self, due: int) -> bytes:
        return b"%b%017d" % (self.jobs, due)

    @property
    def low_priority_range(self) -> KeyRange:
        """The range of the due jobs with a priority below 0."""
        return self.key_for_due_time(_LOW_BANDS_START), self.key_for_due_time(_BANDS_END)

    def due_ranges(self, now_us: int) -> tuple[KeyRange, KeyRange, KeyRange]:
        """Returns the ranges of the jobs that are due, in the order in which they are delivered."""
        low = self.low_priority_range
        return (self.jobs, low[0]), (low[1], self.key_for_due_time(now_us)), low

    def worker_key(self, lease: int) -> bytes:
        return b"%bworkers/%d" % (self.prefix, lease)

    def delayed_priority_key(self, job: JobKey) -> bytes:
        return b"%b%017d-%b" % (self.later, job.due, job.id)

    def promotable_range(self, now_us: int) -> KeyRange:
        """Returns the range in ``later/`` of the jobs that have become due, and must move to their bands."""
        return self.later, b"%b%017d" % (self.later, now_us)


def prefix_range_end(prefix: bytes) -> bytes:
    """Returns the first key after all keys with ``prefix``, which ends with a slash."""
    return prefix_end(prefix) or b""
