"""A job store for APScheduler 3 that any number of schedulers can share. See docs/guide/schedulers.md.

Under ``apscheduler/{NAME}/``, ``jobs/ID`` has a job's due time and its pickled state. The empty keys
``due/MICROSECONDS/ID`` are an index, which lacks paused jobs. One transaction writes both.

A scheduler *claims* a due job by moving its due time ahead, while ``next_run_time`` stays. It finishes the
claim when it has submitted the run. If it dies before that, the job becomes due again.
"""

from __future__ import annotations

import logging
import pickle
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from copy import copy
from datetime import UTC, datetime, timedelta
from typing import Any

from apscheduler.executors.pool import BasePoolExecutor
from apscheduler.job import Job
from apscheduler.jobstores.base import BaseJobStore, ConflictingIdError, JobLookupError
from apscheduler.schedulers.base import BaseScheduler
from apscheduler.triggers.date import DateTrigger

import raftkv

logger = logging.getLogger(__name__)

State = dict[str, Any]
# This is a key and the revision of its last change.
_Version = tuple[str, int]

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
# Due times are text of a fixed width, so that they sort. This one sorts after all others.
_NEVER = "never"
# A scheduler claims only as many jobs at a time as it can finish long before the claims run out.
_BATCH_JOBS = 20
# A claim reserves room for the next run time. Otherwise, a full store could accept each claim and refuse its
# end, which would repeat the run again and again. Unpickling ignores these bytes.
_RESERVE = b" " * 200
_MAY_REPEAT = "raftkv was restored or recovered, so the job %r may repeat runs"
# A run that starts later than this counts as overdue.
_ON_TIME = timedelta(seconds=1)
_RETRY = timedelta(seconds=1)


class RaftkvJobStore(BaseJobStore):  # type: ignore[misc]
    """Keeps jobs in raftkv, and gives each run to one of the schedulers that share them.

    Jobs are pickled: whoever can write the store's keys can run code in its schedulers. Calls such as the
    scheduler's ``start`` and ``add_job`` raise ``RaftkvError`` if the cluster is unavailable.

    Args:
        name: Stores with the same name share their jobs.
        client: The client to use. None means a client of its own, which the environment configures.
        takeover_s: If a scheduler dies with a claim, another one runs the job after so many seconds.
    """

    def __init__(
        self, name: str = "default", client: raftkv.Client | None = None, takeover_s: float = 30.0
    ) -> None:
        self._takeover = timedelta(seconds=float(takeover_s))
        if self._takeover <= timedelta(0):
            raise ValueError(f"takeover_s must be positive, not {takeover_s!r}")
        self._client = client or raftkv.Client()
        self._owns_client = client is None
        self._prefix = f"apscheduler/{{{name}}}/"
        self._jobs = f"{self._prefix}jobs/"
        self._index = f"{self._prefix}due/"
        self._resources = ExitStack()
        # The scheduler's loop has claimed these jobs, at this time. It holds the scheduler's lock meanwhile.
        self._claims: dict[str, _StoredJob] = {}
        self._claimed_at = _EPOCH
        # The last ``add_job`` was refused for this job, so the scheduler may go on to replace the stored one.
        self._refused: Job | None = None
        # These are entries of the index: all of them, and those whose jobs this process can't run.
        self._known: set[_Version] = set()
        self._skipped: set[_Version] = set()
        # The loop sleeps until the first of these due times. The second was added since it read the index.
        self._planned = ""
        self._added = _NEVER

    def start(self, scheduler: BaseScheduler, alias: str) -> None:
        super().start(scheduler, alias)
        self._skipped.clear()
        view = self._resources.enter_context(self._client.view(self._index))
        view.on_change(self._wake_if_earlier)

    def shutdown(self) -> None:
        self._claims.clear()
        self._resources.close()
        if self._owns_client:
            self._client.close()
            # The scheduler may start again. A client connects only when it is used.
            self._client = raftkv.Client()

    def lookup_job(self, job_id: str) -> Job | None:
        item = self._client.get(self._jobs + job_id)
        return None if item is None else self._load(item)

    def get_all_jobs(self) -> list[Job]:
        jobs = filter(None, map(self._load, self._client.scan(self._jobs)))
        return sorted(jobs, key=lambda job: _due(job.next_run_time))

    def add_job(self, job: Job) -> None:
        if not self._write(job.id, None, _state_of(job), _due(job.next_run_time)):
            self._refused = job
            raise ConflictingIdError(job.id)

    def update_job(self, job: Job) -> None:
        if job.id in self._claims and self._claims[job.id] is job:
            self._finish(job.id, job.next_run_time)
            return
        while True:
            item = self._client.get(self._jobs + job.id)
            # A job that is to be replaced may have had its last run since ``add_job``.
            if item is None and job is not self._refused:
                raise JobLookupError(job.id)
            stored: State = {}
            # A job that can't be unpickled can still be replaced.
            with suppress(Exception):
                stored = _state_in(item) if item else {}
            state = _merged(stored, job)
            due = _due(state["next_run_time"])
            # The job may be claimed, and must stay so unless it is rescheduled.
            if item and stored and due == _due(stored["next_run_time"]):
                due = _due_in(item)
            if self._write(job.id, item, state, due):
                return

    def remove_job(self, job_id: str) -> None:
        if job_id in self._claims:
            self._finish(job_id, None)
            return
        while not self._write(job_id, self._existing(job_id), None):
            pass

    def remove_all_jobs(self) -> None:
        self._client.delete_prefix(self._prefix)

    def get_due_jobs(self, now: datetime) -> list[Job]:
        """Claims due jobs, and returns those that this scheduler has got."""
        self._skipped &= self._known
        began = datetime.now(UTC)
        jobs: list[_StoredJob] = []
        try:
            for due, job_id, entry in self._entries():
                is_enough = len(jobs) == _BATCH_JOBS or datetime.now(UTC) > began + self._takeover / 4
                if due > _due(now) or (jobs and is_enough):
                    break
                item = self._client.get(self._jobs + job_id)
                job = self._load(item) if item and _due_in(item) == due else None
                if job is None or not self._can_submit(job):
                    self._skipped.add((entry.key, entry.mod_revision))
                    continue
                try:
                    if self._skip_restored_runs(job, item, entry):
                        continue
                    if self._write(job_id, item, job.as_read, _due(began + self._takeover), _RESERVE):
                        jobs.append(job)
                except raftkv.TooLarge as error:
                    logger.error("Can't run the job %r. Give it smaller arguments: %s", job_id, error)
                    self._skipped.add((entry.key, entry.mod_revision))
        except raftkv.RaftkvError:
            # The scheduler logs this error, and tries again later.
            if not jobs:
                raise

        # After a slow response, another scheduler could take over before the claims are finished.
        if datetime.now(UTC) > began + self._takeover / 2:
            jobs.clear()
        self._claims = {job.id: job for job in jobs}
        self._claimed_at = now
        return list(jobs)

    def get_next_run_time(self) -> datetime | None:
        self._claims.clear()
        self._added = _NEVER
        try:
            self._planned = next((due for due, _, _ in self._entries()), _NEVER)
        except raftkv.RaftkvError as error:
            # NB: An error would end the scheduler's thread.
            logger.warning("Can't read when the next job is due, and will try again: %s", error)
            return datetime.now(UTC) + _RETRY
        due = min(self._planned, self._added)
        return None if due == _NEVER else _EPOCH + timedelta(microseconds=int(due))

    def _skip_restored_runs(self, job: _StoredJob, item: raftkv.Item | None, entry: raftkv.Item) -> bool:
        """Skip the runs that were due between a backup and its restore. Return whether any were skipped."""
        # ``replace_existing`` rewrites the job at startup, but its index entry keeps its ``create_revision``.
        restore = self._client.restore_since(entry.key, entry.create_revision)
        if restore is None:
            return False
        if restore.time is None or (not job.coalesce and job.next_run_time <= restore.time):
            logger.warning(_MAY_REPEAT, job.id)
            return False
        next_run_time = job.next_run_time
        while next_run_time is not None and next_run_time <= restore.time:
            next_run_time = job.trigger.get_next_fire_time(next_run_time, restore.time)

        # The old cluster may have outlived ``restore.time``, and started a run that is overdue here.
        if next_run_time is not None and next_run_time < datetime.now(UTC) - _ON_TIME:
            logger.warning(_MAY_REPEAT, job.id)
        if job.next_run_time > restore.time:
            return False
        logger.warning(
            "Skipping the runs of the job %r from %s to %s, which may have happened before raftkv was "
            "restored or recovered. Repeat lost work by hand",
            job.id,
            job.next_run_time,
            restore.time,
        )

        # A job without further runs is paused instead of removed, so that it can still be run by hand.
        self._write(job.id, item, job.as_read | {"next_run_time": next_run_time}, _due(next_run_time))
        return True

    def _can_submit(self, job: Job) -> bool:
        """Says whether an executor would take the job. If none did, the scheduler would drop the run."""
        if self._scheduler is None:
            return True
        try:
            if isinstance(self._scheduler._lookup_executor(job.executor), BasePoolExecutor):
                # While Python waits for the last jobs before it exits, all pools refuse new ones.
                with ThreadPoolExecutor() as pool:
                    pool.submit(int)
        except (KeyError, RuntimeError) as error:
            logger.warning("Can't start the job %r, and leave it to other schedulers: %s", job.id, error)
            return False
        return bool(self._scheduler.running)

    def _finish(self, job_id: str, next_run_time: datetime | None) -> None:
        """Ends a claim: stores the next run time, or removes a job that has none. It raises no error."""
        claimed_run = _due(self._claims.pop(job_id).as_read["next_run_time"])
        try:
            while item := self._client.get(self._jobs + job_id):
                state = _state_in(item)
                # Another process has paused or rescheduled the job, or has taken the run over.
                if _due(state["next_run_time"]) != claimed_run:
                    break
                state["next_run_time"] = next_run_time
                if self._write(job_id, item, state if next_run_time else None, _due(next_run_time)):
                    break
        except Exception as error:
            # NB: An error would end the scheduler's thread.
            logger.warning("The run of the job %r may be repeated: can't record it: %s", job_id, error)
            return
        if datetime.now(UTC) >= self._claimed_at + self._takeover:
            logger.warning("The run of the job %r may be repeated: it was recorded too late", job_id)

    def _wake_if_earlier(self, index: dict[str, raftkv.Item]) -> None:
        known = {(key, entry.mod_revision) for key, entry in index.items()}
        added = known - self._known
        self._known = known
        if added:
            first_key, _ = min(added)
            due = first_key.removeprefix(self._index).partition("/")[0]
            self._added = min(self._added, due)
            if due < self._planned and self._scheduler.running:
                self._scheduler.wakeup()

    def _entries(self) -> Iterator[tuple[str, str, raftkv.Item]]:
        """Yields the due time, the job's id and the entry for the index's entries that aren't skipped."""
        start = self._index
        while True:
            page = self._client.page(start=start, end=self._index + _NEVER, limit=_BATCH_JOBS)
            for entry in page.items:
                if (entry.key, entry.mod_revision) not in self._skipped:
                    due, _, job_id = entry.key.removeprefix(self._index).partition("/")
                    yield due, job_id, entry
            if page.cursor is None:
                return
            start = page.items[-1].key + "\0"

    def _existing(self, job_id: str) -> raftkv.Item:
        item = self._client.get(self._jobs + job_id)
        if item is None:
            raise JobLookupError(job_id)
        return item

    def _write(
        self,
        job_id: str,
        old: raftkv.Item | None,
        state: State | None,
        due: str = _NEVER,
        padding: bytes = b"",
    ) -> bool:
        """Replaces a job if it is still ``old``, and says whether it was. No state removes it."""
        key = self._jobs + job_id
        txn = self._client.txn()
        txn.when(raftkv.absent(key) if old is None else raftkv.ModRevision(key) == old.mod_revision)
        if old is not None and _due_in(old) not in (due, _NEVER):
            txn.then(raftkv.Delete(f"{self._index}{_due_in(old)}/{job_id}"))
        if due != _NEVER:
            txn.then(raftkv.Put(f"{self._index}{due}/{job_id}", b""))
        if state is None:
            txn.then(raftkv.Delete(key))
        else:
            txn.then(raftkv.Put(key, f"{due}\n".encode() + pickle.dumps(state, protocol=5) + padding))
        return txn.commit().succeeded

    def _load(self, item: raftkv.Item) -> _StoredJob | None:
        job: _StoredJob = _StoredJob.__new__(_StoredJob)
        try:
            job.__setstate__(_state_in(item))
            job.as_read = _state_of(job)
        except Exception as error:
            # The job isn't deleted, because it may belong to a newer release of the application.
            logger.warning("Can't load the job %r, and leave it to other schedulers: %r", item.key, error)
            return None
        job._scheduler = self._scheduler
        job._jobstore_alias = self._alias
        return job


class _StoredJob(Job):  # type: ignore[misc]
    as_read: State


def _merged(stored: State, job: Job) -> State:
    """Returns the state with which a user's call replaces ``stored``, without undoing or repeating a run."""
    state = _state_of(job)
    if isinstance(job, _StoredJob):
        changes = {name: value for name, value in state.items() if value is not job.as_read[name]}
        return state | stored | changes

    # Each process that starts adds its jobs again. That must neither drop a due run, nor bring one back.
    old = stored.get("next_run_time")
    new = state["next_run_time"]
    is_periodic = not isinstance(job.trigger, DateTrigger)
    if old and new and is_periodic and repr(stored["trigger"]) == repr(job.trigger) and _is_from_trigger(job):
        state["next_run_time"] = old
    return state


def _is_from_trigger(job: Job) -> bool:
    """Says whether a new job's first run is the trigger's next one, and not one that the user has chosen."""
    trigger = copy(job.trigger)
    jitter = timedelta(seconds=getattr(job.trigger, "jitter", None) or 0)
    if jitter:
        trigger.jitter = None
    first = job.next_run_time.astimezone(UTC)
    regular = trigger.get_next_fire_time(None, min(first - jitter, datetime.now(UTC)))
    upcoming = trigger.get_next_fire_time(None, datetime.now(UTC))
    return any(each and timedelta(0) <= first - each <= jitter for each in (regular, upcoming))


def _due(time: datetime | None) -> str:
    if time is None:
        return _NEVER
    # A float would lose the last digits.
    microseconds = (time - _EPOCH) // timedelta(microseconds=1)
    return f"{max(0, microseconds):018d}"


def _due_in(item: raftkv.Item) -> str:
    return item.value.partition(b"\n")[0].decode()


def _state_of(job: Job) -> State:
    state: State = job.__getstate__()
    return state


def _state_in(item: raftkv.Item) -> State:
    state: State = pickle.loads(item.value.partition(b"\n")[2])  # noqa: S301 - jobs hold any objects
    return state
