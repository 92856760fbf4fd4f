"""The key layout of a job queue. Every key starts with ``queues/{NAME}/``.

| key | value |
|---|---|
| ``jobs/DUE-ID-ATTEMPTS`` | a job's payload. DUE is explained below; ATTEMPTS counts earlier attempts |
| ``jobs/DUE-ID-ATTEMPTS.CRASHES`` | the same, if the worker crashed in the last CRASHES attempts |
| ``jobs/.../claim`` | empty; attached to the lease of the worker that runs the job |
| ``ids/ID`` | index by job id: the part of the job's key after ``jobs/`` |
| ``later/DUE-ID`` | the priority of a delayed job; absent for priority 0 |
| ``dead/ID`` | a dead letter: a job that has used up its attempts |
| ``errors/ID`` | the last failure of that dead letter (``failures.py``) |
| ``failures/ID`` | the last failure of a job that isn't dead. Version 0.2.0 doesn't clean this key up |
| ``workers/LEASE`` | a worker's name, attached to its lease and written with the lease's first claim |
| ``paused`` | empty; exists while the queue is paused |
| ``jobs/waiting/...``, ``jobs/handed/...`` | ignored; may exist in data written by version 0.1.0 |

A job has one key in ``ids/`` and one in ``jobs/``, plus its claim while it runs. The number of running jobs
can therefore be derived from the key counts of these ranges.

DUE is a 17-digit number that determines the order of the jobs:

- For a job with priority 0, DUE is the time at which the job is due, in µs since the Unix epoch.
- The values that would be times before September 2020 encode priorities instead. They are divided into
  *bands*, one for each non-zero priority. Once a job with such a priority is due, its DUE is the start of its
  band plus the due time in ms. Keys thus sort from highest to lowest priority, but priority 0 comes last.
- A delayed job has a plain time in µs, whatever its priority. Once it is due, it is *promoted* to its band.

To preserve the order within a band, a job always gets a DUE after the last one in that band. A band has only
one DUE per ms, so during a burst of puts, the DUE values run ahead of the clock.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from raftkv.base.queues import MAX_ATTEMPTS, MAX_PRIORITY
from raftkv.state_machine.store.store import prefix_end

QUEUES_PREFIX = b"queues/{"

# Jobs without a delay are backdated by this much, so that they are also due on a node whose clock lags
# slightly.
BACKDATE_US = 1_000_000

# The number of DUE values in a band, which is enough for about 250 years of milliseconds.
_BAND_WIDTH = 8 * 10**12
# The bands of the positive priorities start at 0, and those of the negative ("low") priorities start here.
_LOW_BANDS_START = MAX_PRIORITY * _BAND_WIDTH
_BANDS_END = 2 * MAX_PRIORITY * _BAND_WIDTH
_MAX_DUE = 10**17 - 1

# DUE-ID-ATTEMPTS, optionally followed by .CRASHES.
_JOB_KEY_RE = re.compile(rb"([0-9]{17})-(.*)-([0-9]{1,7})(?:\.([0-9]{1,7}))?", re.DOTALL)

# (inclusive start, exclusive end)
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
        """The priority of the job's band, or 0 if the job is in no band, such as a delayed job."""
        band = self.due // _BAND_WIDTH
        if self.due >= _BANDS_END:
            return 0
        # Priority 0 has no band, so the negative priorities are shifted by one.
        return MAX_PRIORITY - band if band < MAX_PRIORITY else MAX_PRIORITY - band - 1

    @property
    def due_us(self) -> int:
        """The time that DUE encodes, in µs since the Unix epoch."""
        return self.due if self.due >= _BANDS_END else self.due % _BAND_WIDTH * 1000

    @property
    def next_band_start(self) -> int:
        """The first DUE after the job's band."""
        return (self.due // _BAND_WIDTH + 1) * _BAND_WIDTH

    @staticmethod
    def parse(name: bytes) -> JobKey:
        """Parse the part of a job's key after ``jobs/``.

        A malformed key is treated as a job with no attempts left. It becomes a dead letter if it sorts among
        the due jobs, and is never due otherwise.
        """
        if (match := _JOB_KEY_RE.fullmatch(name)) is None:
            return JobKey(due=_MAX_DUE, id=name, attempts=MAX_ATTEMPTS, crashes=MAX_ATTEMPTS)
        due, job_id, attempts, crashes = match.groups()
        return JobKey(int(due), job_id, int(attempts), int(crashes or 0))


def encode_priority_due(priority: int, due_ms: int) -> int:
    """Return the DUE of a job with a non-zero priority that became due at ``due_ms``."""
    band = MAX_PRIORITY - priority
    if priority < 0:
        band -= 1  # Priority 0 has no band.
    return band * _BAND_WIDTH + due_ms


def priority_band_range(priority: int) -> range:
    """Return the range of DUE values for a non-zero priority."""
    return range(encode_priority_due(priority, 0), encode_priority_due(priority, _BAND_WIDTH))


class QueueKeyLayout:
    """The keys and ranges of one queue."""

    def __init__(self, name: bytes) -> None:
        self.prefix = prefix = QUEUES_PREFIX + name + b"}/"
        self.end = prefix_range_end(prefix)
        self.jobs = prefix + b"jobs/"

        # Job names start with a digit, and ":" sorts right after the digits.
        self.jobs_end = self.jobs + b":"
        self.ids = prefix + b"ids/"
        self.later = prefix + b"later/"
        self.dead = prefix + b"dead/"
        self.errors = prefix + b"errors/"
        self.failures = prefix + b"failures/"
        self.paused = prefix + b"paused"

    def key_for_due_time(self, due: int) -> bytes:
        """Return the range bound that sorts just before all jobs whose DUE is at least ``due``."""
        return b"%b%017d" % (self.jobs, due)

    @property
    def low_priority_range(self) -> KeyRange:
        """The key range of the due jobs with a negative priority."""
        return self.key_for_due_time(_LOW_BANDS_START), self.key_for_due_time(_BANDS_END)

    def due_ranges(self, now_us: int) -> tuple[KeyRange, KeyRange, KeyRange]:
        """Return the key ranges of the due jobs in delivery order: positive, zero and negative priority."""
        negative = self.low_priority_range
        negative_start, negative_end = negative
        positive = (self.jobs, negative_start)
        zero = (negative_end, self.key_for_due_time(now_us))
        return positive, zero, negative

    def worker_key(self, lease: int) -> bytes:
        return b"%bworkers/%d" % (self.prefix, lease)

    def delayed_priority_key(self, job: JobKey) -> bytes:
        return b"%b%017d-%b" % (self.later, job.due, job.id)

    def promotable_range(self, now_us: int) -> KeyRange:
        """Return the ``later/`` range of the jobs that are now due and must be promoted to their bands."""
        return self.later, b"%b%017d" % (self.later, now_us)


def prefix_range_end(prefix: bytes) -> bytes:
    """Return the exclusive end of the key range for ``prefix``, which must end with a slash."""
    # ``prefix_end`` never returns None for such a prefix. The fallback is for the type checker.
    return prefix_end(prefix) or b""
