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

JobState = dict[str, Any]
# This is a key and the revision of its last change.
_KeyVersion = tuple[str, int]

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
# Due times are text of a fixed width, so that they sort. This one sorts after all others.
_NEVER = "never"
# A scheduler claims only as many jobs at a time as it can finish long before the claims run out.
_MAX_BATCH_JOBS = 20
# A claim reserves room for the next run time. Otherwise, a full store could accept each claim and refuse its
# end, which would repeat the run again and again. Unpickling ignores these bytes.
_CLAIM_PADDING = b" " * 200
_MAY_REPEAT_WARNING = "raftkv was restored or recovered, so the job %r may repeat runs"
# A run that starts later than this counts as overdue.
_MAX_LATENESS = timedelta(seconds=1)
_RETRY_DELAY = timedelta(seconds=1)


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
        self._takeover_delay = timedelta(seconds=float(takeover_s))
        if self._takeover_delay <= timedelta(0):
            raise ValueError(f"takeover_s must be positive, not {takeover_s!r}")
        self._client = client or raftkv.Client()
        self._owns_client = client is None
        self._prefix = f"apscheduler/{{{name}}}/"
        self._jobs_prefix = f"{self._prefix}jobs/"
        self._index_prefix = f"{self._prefix}due/"
        self._resources = ExitStack()
        # The scheduler's loop has claimed these jobs, at this time. It holds the scheduler's lock meanwhile.
        self._claims: dict[str, _StoredJob] = {}
        self._claimed_at = _EPOCH
        # The last ``add_job`` was refused for this job, so the scheduler may go on to replace the stored one.
        self._conflicting_job: Job | None = None
        # These are entries of the index: all of them, and those whose jobs this process can't run.
        self._known_entries: set[_KeyVersion] = set()
        self._skipped_entries: set[_KeyVersion] = set()
        # The loop sleeps until the first of these due times. The second was added since it read the index.
        self._planned_due = ""
        self._earliest_added_due = _NEVER

    def start(self, scheduler: BaseScheduler, alias: str) -> None:
        super().start(scheduler, alias)
        self._skipped_entries.clear()
        view = self._resources.enter_context(self._client.view(self._index_prefix))
        view.on_change(self._wake_if_earlier)

    def shutdown(self) -> None:
        self._claims.clear()
        self._resources.close()
        if self._owns_client:
            self._client.close()
            # The scheduler may start again. A client connects only when it is used.
            self._client = raftkv.Client()

    def lookup_job(self, job_id: str) -> Job | None:
        item = self._client.get(self._jobs_prefix + job_id)
        return None if item is None else self._load_job(item)

    def get_all_jobs(self) -> list[Job]:
        jobs = filter(None, map(self._load_job, self._client.scan(self._jobs_prefix)))
        return sorted(jobs, key=lambda job: _encode_due_time(job.next_run_time))

    def add_job(self, job: Job) -> None:
        if not self._compare_and_set_job(
            job.id, None, _get_job_state(job), _encode_due_time(job.next_run_time)
        ):
            self._conflicting_job = job
            raise ConflictingIdError(job.id)

    def update_job(self, job: Job) -> None:
        if job.id in self._claims and self._claims[job.id] is job:
            self._complete_claim(job.id, job.next_run_time)
            return
        while True:
            item = self._client.get(self._jobs_prefix + job.id)
            # A job that is to be replaced may have had its last run since ``add_job``.
            if item is None and job is not self._conflicting_job:
                raise JobLookupError(job.id)
            stored: JobState = {}
            # A job that can't be unpickled can still be replaced.
            with suppress(Exception):
                stored = _unpickle_job_state(item) if item else {}
            state = _merge_job_state(stored, job)
            due = _encode_due_time(state["next_run_time"])
            # The job may be claimed, and must stay so unless it is rescheduled.
            if item and stored and due == _encode_due_time(stored["next_run_time"]):
                due = _read_due_time(item)
            if self._compare_and_set_job(job.id, item, state, due):
                return

    def remove_job(self, job_id: str) -> None:
        if job_id in self._claims:
            self._complete_claim(job_id, None)
            return
        while not self._compare_and_set_job(job_id, self._get_item_or_raise(job_id), None):
            pass

    def remove_all_jobs(self) -> None:
        self._client.delete_prefix(self._prefix)

    def get_due_jobs(self, now: datetime) -> list[Job]:
        """Claims due jobs, and returns those that this scheduler has got."""
        self._skipped_entries &= self._known_entries
        began = datetime.now(UTC)
        jobs: list[_StoredJob] = []
        try:
            for due, job_id, entry in self._iter_index_entries():
                is_enough = (
                    len(jobs) == _MAX_BATCH_JOBS or datetime.now(UTC) > began + self._takeover_delay / 4
                )
                if due > _encode_due_time(now) or (jobs and is_enough):
                    break
                item = self._client.get(self._jobs_prefix + job_id)
                job = self._load_job(item) if item and _read_due_time(item) == due else None
                if job is None or not self._can_submit(job):
                    self._skipped_entries.add((entry.key, entry.mod_revision))
                    continue
                try:
                    if self._skip_restored_runs(job, item, entry):
                        continue
                    if self._compare_and_set_job(
                        job_id,
                        item,
                        job.original_state,
                        _encode_due_time(began + self._takeover_delay),
                        _CLAIM_PADDING,
                    ):
                        jobs.append(job)
                except raftkv.TooLarge as error:
                    logger.error("Can't run the job %r. Give it smaller arguments: %s", job_id, error)
                    self._skipped_entries.add((entry.key, entry.mod_revision))
        except raftkv.RaftkvError:
            # The scheduler logs this error, and tries again later.
            if not jobs:
                raise

        # After a slow response, another scheduler could take over before the claims are finished.
        if datetime.now(UTC) > began + self._takeover_delay / 2:
            jobs.clear()
        self._claims = {job.id: job for job in jobs}
        self._claimed_at = now
        return list(jobs)

    def get_next_run_time(self) -> datetime | None:
        self._claims.clear()
        self._earliest_added_due = _NEVER
        try:
            self._planned_due = next((due for due, _, _ in self._iter_index_entries()), _NEVER)
        except raftkv.RaftkvError as error:
            # NB: An error would end the scheduler's thread.
            logger.warning("Can't read when the next job is due, and will try again: %s", error)
            return datetime.now(UTC) + _RETRY_DELAY
        due = min(self._planned_due, self._earliest_added_due)
        return None if due == _NEVER else _EPOCH + timedelta(microseconds=int(due))

    def _skip_restored_runs(self, job: _StoredJob, item: raftkv.Item | None, entry: raftkv.Item) -> bool:
        """Skip the runs that were due between a backup and its restore. Return whether any were skipped."""
        # ``replace_existing`` rewrites the job at startup, but its index entry keeps its ``create_revision``.
        restore = self._client.restore_since(entry.key, entry.create_revision)
        if restore is None:
            return False
        if restore.time is None or (not job.coalesce and job.next_run_time <= restore.time):
            logger.warning(_MAY_REPEAT_WARNING, job.id)
            return False
        next_run_time = job.next_run_time
        while next_run_time is not None and next_run_time <= restore.time:
            next_run_time = job.trigger.get_next_fire_time(next_run_time, restore.time)

        # The old cluster may have outlived ``restore.time``, and started a run that is overdue here.
        if next_run_time is not None and next_run_time < datetime.now(UTC) - _MAX_LATENESS:
            logger.warning(_MAY_REPEAT_WARNING, job.id)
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
        self._compare_and_set_job(
            job.id,
            item,
            job.original_state | {"next_run_time": next_run_time},
            _encode_due_time(next_run_time),
        )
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

    def _complete_claim(self, job_id: str, next_run_time: datetime | None) -> None:
        """Ends a claim: stores the next run time, or removes a job that has none. It raises no error."""
        claimed_run = _encode_due_time(self._claims.pop(job_id).original_state["next_run_time"])
        try:
            while item := self._client.get(self._jobs_prefix + job_id):
                state = _unpickle_job_state(item)
                # Another process has paused or rescheduled the job, or has taken the run over.
                if _encode_due_time(state["next_run_time"]) != claimed_run:
                    break
                state["next_run_time"] = next_run_time
                if self._compare_and_set_job(
                    job_id, item, state if next_run_time else None, _encode_due_time(next_run_time)
                ):
                    break
        except Exception as error:
            # NB: An error would end the scheduler's thread.
            logger.warning("The run of the job %r may be repeated: can't record it: %s", job_id, error)
            return
        if datetime.now(UTC) >= self._claimed_at + self._takeover_delay:
            logger.warning("The run of the job %r may be repeated: it was recorded too late", job_id)

    def _wake_if_earlier(self, index: dict[str, raftkv.Item]) -> None:
        known = {(key, entry.mod_revision) for key, entry in index.items()}
        added = known - self._known_entries
        self._known_entries = known
        if added:
            first_key, _ = min(added)
            due = first_key.removeprefix(self._index_prefix).partition("/")[0]
            self._earliest_added_due = min(self._earliest_added_due, due)
            if due < self._planned_due and self._scheduler.running:
                self._scheduler.wakeup()

    def _iter_index_entries(self) -> Iterator[tuple[str, str, raftkv.Item]]:
        """Yields the due time, the job's id and the entry for the index's entries that aren't skipped."""
        start = self._index_prefix
        while True:
            page = self._client.page(start=start, end=self._index_prefix + _NEVER, limit=_MAX_BATCH_JOBS)
            for entry in page.items:
                if (entry.key, entry.mod_revision) not in self._skipped_entries:
                    due, _, job_id = entry.key.removeprefix(self._index_prefix).partition("/")
                    yield due, job_id, entry
            if page.cursor is None:
                return
            start = page.items[-1].key + "\0"

    def _get_item_or_raise(self, job_id: str) -> raftkv.Item:
        item = self._client.get(self._jobs_prefix + job_id)
        if item is None:
            raise JobLookupError(job_id)
        return item

    def _compare_and_set_job(
        self,
        job_id: str,
        old: raftkv.Item | None,
        state: JobState | None,
        due: str = _NEVER,
        padding: bytes = b"",
    ) -> bool:
        """Replaces a job if it is still ``old``, and says whether it was. No state removes it."""
        key = self._jobs_prefix + job_id
        txn = self._client.txn()
        txn.when(raftkv.absent(key) if old is None else raftkv.ModRevision(key) == old.mod_revision)
        if old is not None and _read_due_time(old) not in (due, _NEVER):
            txn.then(raftkv.Delete(f"{self._index_prefix}{_read_due_time(old)}/{job_id}"))
        if due != _NEVER:
            txn.then(raftkv.Put(f"{self._index_prefix}{due}/{job_id}", b""))
        if state is None:
            txn.then(raftkv.Delete(key))
        else:
            txn.then(raftkv.Put(key, f"{due}\n".encode() + pickle.dumps(state, protocol=5) + padding))
        return txn.commit().succeeded

    def _load_job(self, item: raftkv.Item) -> _StoredJob | None:
        job: _StoredJob = _StoredJob.__new__(_StoredJob)
        try:
            job.__setstate__(_unpickle_job_state(item))
            job.original_state = _get_job_state(job)
        except Exception as error:
            # The job isn't deleted, because it may belong to a newer release of the application.
            logger.warning("Can't load the job %r, and leave it to other schedulers: %r", item.key, error)
            return None
        job._scheduler = self._scheduler
        job._jobstore_alias = self._alias
        return job


class _StoredJob(Job):  # type: ignore[misc]
    original_state: JobState


def _merge_job_state(stored: JobState, job: Job) -> JobState:
    """Returns the state with which a user's call replaces ``stored``, without undoing or repeating a run."""
    state = _get_job_state(job)
    if isinstance(job, _StoredJob):
        changes = {name: value for name, value in state.items() if value is not job.original_state[name]}
        return state | stored | changes

    # Each process that starts adds its jobs again. That must neither drop a due run, nor bring one back.
    old = stored.get("next_run_time")
    new = state["next_run_time"]
    is_periodic = not isinstance(job.trigger, DateTrigger)
    if (
        old
        and new
        and is_periodic
        and repr(stored["trigger"]) == repr(job.trigger)
        and _is_scheduled_by_trigger(job)
    ):
        state["next_run_time"] = old
    return state


def _is_scheduled_by_trigger(job: Job) -> bool:
    """Says whether a new job's first run is the trigger's next one, and not one that the user has chosen."""
    trigger = copy(job.trigger)
    jitter = timedelta(seconds=getattr(job.trigger, "jitter", None) or 0)
    if jitter:
        trigger.jitter = None
    first = job.next_run_time.astimezone(UTC)
    regular = trigger.get_next_fire_time(None, min(first - jitter, datetime.now(UTC)))
    upcoming = trigger.get_next_fire_time(None, datetime.now(UTC))
    return any(each and timedelta(0) <= first - each <= jitter for each in (regular, upcoming))


def _encode_due_time(time: datetime | None) -> str:
    if time is None:
        return _NEVER
    # A float would lose the last digits.
    microseconds = (time - _EPOCH) // timedelta(microseconds=1)
    return f"{max(0, microseconds):018d}"


def _read_due_time(item: raftkv.Item) -> str:
    return item.value.partition(b"\n")[0].decode()


def _get_job_state(job: Job) -> JobState:
    state: JobState = job.__getstate__()
    return state


def _unpickle_job_state(item: raftkv.Item) -> JobState:
    state: JobState = pickle.loads(item.value.partition(b"\n")[2])  # noqa: S301 - jobs hold any objects
    return state
