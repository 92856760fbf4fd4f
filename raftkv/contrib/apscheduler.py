"""A job store for APScheduler 3 that any number of schedulers can share. See docs/guide/integrations.md.

A scheduler claims a job before running it, as with a message queue's visibility timeout. For example, an
hourly job is due at 12:00:00, and the takeover delay is 30 s:

- A scheduler claims the job by making it due at 12:00:30. Its ``next_run_time`` stays 12:00:00.
- The scheduler submits the run to an executor, and completes the claim by setting both times to 13:00:00.
- If the scheduler crashes first, another scheduler takes over at 12:00:30.

Each job has up to two keys under ``apscheduler/{NAME}/``, which are written in one transaction:

- ``jobs/ID`` holds the job's due timestamp and its pickled state.
- ``due/TIMESTAMP/ID`` is empty, and indexes the job by due time. Paused jobs have no index entry.
"""

import logging
import pickle
import re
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
from apscheduler.triggers.base import BaseTrigger
from apscheduler.triggers.date import DateTrigger
from apscheduler.triggers.interval import IntervalTrigger

import raftkv

logger = logging.getLogger(__name__)

JobState = dict[str, Any]
# Identifies one version of an index entry.
_KeyAndModRevision = tuple[str, int]

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
# The due timestamp of a paused job. It sorts after all other timestamps.
_NEVER_DUE = "never"
# Small enough that a scheduler completes a batch of claims long before they expire.
_MAX_BATCH_JOBS = 20
# Appended to a claimed job, to reserve space for its next run time. Without it, a cluster that is out of
# space could accept every claim but reject its completion, repeating the run indefinitely. Unpickling ignores
# trailing bytes.
_CLAIM_PADDING = b" " * 200
# Set in the state of a job that returns to its trigger's times after its due run. APScheduler ignores it.
_REALIGN_FLAG = "realign_after_run"
# APScheduler's default ``misfire_grace_time``. A stall, an election or a takeover takes longer, so a job
# without a chosen grace time gets None instead, and makes up its latest missed run however late it is.
_DEFAULT_GRACE_S = 1
# Set in the state of a job whose author has chosen that same grace time. APScheduler ignores it.
_CHOSEN_GRACE_FLAG = "chose_default_grace"
# Likewise for a chosen grace time of None, with which every missed run may be made up.
_CHOSEN_NO_GRACE_FLAG = "chose_no_grace"
_MAY_REPEAT_WARNING = "raftkv was restored or recovered, so the job %r may repeat runs"
# After a restore, a run that is overdue by more than this gets the warning above.
_OVERDUE_THRESHOLD = timedelta(seconds=1)
_RETRY_DELAY = timedelta(seconds=1)
# A program declares its jobs within this time before or after it starts its scheduler.
_STARTUP_PERIOD = timedelta(minutes=1)
# Time limits for claiming a batch, as fractions of the takeover delay: when to stop adding jobs, and when to
# abandon the whole batch.
_STOP_CLAIMING_FRACTION = 1 / 4
_ABANDON_CLAIMS_FRACTION = 1 / 2


class RaftkvJobStore(BaseJobStore):  # type: ignore[misc]
    """A job store that keeps jobs in raftkv and assigns each run to one of the schedulers sharing it.

    Jobs are pickled, so anyone who can write the store's keys can run code in its schedulers. Calls such as
    the scheduler's ``start`` and ``add_job`` raise ``RaftkvError`` if the cluster is unavailable.

    - Unless you choose a ``misfire_grace_time``, the latest missed run is made up however late it is, because
      an election or a takeover would exceed APScheduler's one second. To make up every missed run, choose
      None, with ``coalesce=False``. To choose one second, set it on the job: in ``job_defaults``, it looks
      like the default. A grace time counts from the run's scheduled time.
    - Any process can add, change or pause jobs, and the others notice immediately. A process that shouldn't
      run jobs calls ``start(paused=True)``.
    - A process that lacks a job's function or executor logs that, and leaves the job to the others, so a
      rolling deployment loses no jobs. ``get_jobs`` omits a job that it can't import, but ``remove_job``
      removes it.
    - With ``replace_existing``, a job keeps its next run time if its trigger is the same. An interval job
      without a ``start_date`` keeps it when a process first adds the job, within a minute of its scheduler's
      start. Adding it again, or later, restarts the interval.
    - ``modify_job(next_run_time=...)`` also moves an interval job's later runs. ``replace_existing`` returns
      a moved job to its trigger's times. A moved run that is already due still happens first, and a declared
      time that has passed meanwhile isn't made up for.
    - With ``jitter``, a moved job only returns if that doesn't postpone its next run. An interval's jitter
      adds up, so a job also stays at any time to which it could have drifted since its ``start_date``.

    Args:
        name: Stores with the same name share their jobs.
        client: The client to use. If None, the store creates one from the environment.
        takeover_s: Seconds until another scheduler runs a job that a crashed scheduler had claimed.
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
        # The jobs claimed by the scheduler's main loop, and the time of the claim. Each pass of that loop
        # calls ``get_due_jobs``, then ``update_job`` or ``remove_job`` for each job, then
        # ``get_next_run_time``. It holds the scheduler's lock while it has claims.
        self._claimed_jobs: dict[str, _LoadedJob] = {}
        self._claimed_at = _EPOCH
        # The job that ``add_job`` last rejected as a duplicate. With ``replace_existing``, the scheduler
        # passes it to ``update_job`` next.
        self._last_duplicate_job: Job | None = None
        self._started_at = _EPOCH
        # The interval jobs that this process has declared at startup. Adding one again resets its timer.
        self._declared_job_ids: set[str] = set()
        # All index entries, as last reported to ``_on_index_change``.
        self._known_index_entries: set[_KeyAndModRevision] = set()
        # The index entries that are stale, or whose jobs this process can't run.
        self._ignored_index_entries: set[_KeyAndModRevision] = set()
        # The main loop sleeps until the earlier of these: the earliest due timestamp when it last read the
        # index (None until it has), and the earliest one added since then.
        self._planned_wakeup_timestamp: str | None = None
        self._earliest_added_timestamp = _NEVER_DUE

    def start(self, scheduler: BaseScheduler, alias: str) -> None:
        super().start(scheduler, alias)
        self._started_at = datetime.now(UTC)
        self._declared_job_ids.clear()
        # The scheduler fills in its defaults before a store sees a job, so make this one recognizable.
        if scheduler._job_defaults["misfire_grace_time"] == _DEFAULT_GRACE_S:
            scheduler._job_defaults["misfire_grace_time"] = _UnchosenGraceTime(_DEFAULT_GRACE_S)
        self._ignored_index_entries.clear()
        view = self._resources.enter_context(self._client.view(self._index_prefix))
        view.on_change(self._on_index_change)

    def shutdown(self) -> None:
        self._claimed_jobs.clear()
        self._resources.close()
        if self._owns_client:
            self._client.close()
            # The scheduler may be restarted. The new client doesn't connect until it is used.
            self._client = raftkv.Client()

    def lookup_job(self, job_id: str) -> Job | None:
        item = self._client.get(self._jobs_prefix + job_id)
        return None if item is None else self._try_load_job(item)

    def get_all_jobs(self) -> list[Job]:
        jobs = filter(None, map(self._try_load_job, self._client.scan(self._jobs_prefix)))
        return sorted(jobs, key=lambda job: _encode_timestamp(job.next_run_time))

    def add_job(self, job: Job) -> None:
        state = _get_job_state(job)
        due_timestamp = _encode_timestamp(job.next_run_time)
        if not self._compare_and_set_job(
            job.id, expected_item=None, new_state=state, due_timestamp=due_timestamp
        ):
            self._last_duplicate_job = job
            raise ConflictingIdError(job.id)
        if self._is_interval_declared_at_startup(job):
            self._declared_job_ids.add(job.id)

    def update_job(self, job: Job) -> None:
        """Store a changed job. The main loop's call after it has submitted a run completes the claim."""
        if job.id in self._claimed_jobs and self._claimed_jobs[job.id] is job:
            self._complete_claim(job.id, job.next_run_time)
            return
        is_declaration = job is self._last_duplicate_job and self._is_interval_declared_at_startup(job)
        while True:
            item = self._client.get(self._jobs_prefix + job.id)
            # With ``replace_existing``, the old job may have finished and been removed between ``add_job``
            # and this call. The new job is then simply created.
            if item is None and job is not self._last_duplicate_job:
                raise JobLookupError(job.id)
            stored_state: JobState = {}
            # A job that can't be unpickled can still be replaced.
            with suppress(Exception):
                stored_state = _unpickle_job_state(item) if item else {}
            state = _merge_job_state(stored_state, job)
            if is_declaration and _is_pending_with_interval(stored_state, job.trigger.interval):
                # Otherwise, a job would never run if processes start more often than it is due.
                state["next_run_time"] = min(state["next_run_time"], stored_state["next_run_time"])
            due_timestamp = _encode_timestamp(state["next_run_time"])
            # Keep the stored due time unless the job is rescheduled, to preserve any active claim.
            if item and stored_state and due_timestamp == _encode_timestamp(stored_state["next_run_time"]):
                due_timestamp = _read_due_timestamp(item)
            if self._compare_and_set_job(job.id, item, state, due_timestamp):
                break
        if is_declaration:
            self._declared_job_ids.add(job.id)

    def remove_job(self, job_id: str) -> None:
        """Delete a job. The main loop's call after it has submitted the last run completes the claim."""
        if job_id in self._claimed_jobs:
            self._complete_claim(job_id, next_run_time=None)
            return
        while True:
            item = self._get_job_item_or_raise(job_id)
            if self._compare_and_set_job(job_id, expected_item=item, new_state=None):
                return

    def remove_all_jobs(self) -> None:
        try:
            # Prefer an atomic deletion, which keeps the jobs and their index consistent.
            self._client.delete_range(prefix=self._prefix)
        except raftkv.WorkBudgetExceeded:
            self._client.delete_prefix(self._prefix)

    def get_due_jobs(self, now: datetime) -> list[Job]:
        """Try to claim a batch of due jobs, and return the jobs that were claimed."""
        # Forget the ignored entries that no longer exist.
        self._ignored_index_entries &= self._known_index_entries
        started_at = datetime.now(UTC)
        stop_claiming_at = started_at + self._takeover_delay * _STOP_CLAIMING_FRACTION
        abandon_claims_at = started_at + self._takeover_delay * _ABANDON_CLAIMS_FRACTION
        claimed_jobs: list[_LoadedJob] = []
        try:
            for due_timestamp, job_id, entry in self._iter_index_by_due_time():
                is_batch_complete = (
                    len(claimed_jobs) == _MAX_BATCH_JOBS or datetime.now(UTC) > stop_claiming_at
                )
                is_due = due_timestamp <= _encode_timestamp(now)
                if not is_due or (claimed_jobs and is_batch_complete):
                    break
                job = self._try_claim_job(
                    job_id, due_timestamp, entry, claim_expires_at=started_at + self._takeover_delay
                )
                if job is not None:
                    _skip_superseded_runs(job, now)
                    claimed_jobs.append(job)
        except raftkv.RaftkvError:
            # Jobs that are already claimed should still run. Without any, raising is safe: the scheduler logs
            # the error and retries later.
            if not claimed_jobs:
                raise

        # Abandon the claims after a slow response, because another scheduler could take over before they are
        # completed.
        if datetime.now(UTC) > abandon_claims_at:
            claimed_jobs.clear()
        self._claimed_jobs = {job.id: job for job in claimed_jobs}
        self._claimed_at = now
        return list(claimed_jobs)

    def get_next_run_time(self) -> datetime | None:
        self._claimed_jobs.clear()
        # While the index is being read, ``_on_index_change`` may lower this again from another thread.
        self._earliest_added_timestamp = _NEVER_DUE
        try:
            due_timestamps = (timestamp for timestamp, _, _ in self._iter_index_by_due_time())
            first_due_timestamp = next(due_timestamps, _NEVER_DUE)
        except raftkv.RaftkvError as error:
            # NB: Raising would kill the scheduler's thread.
            logger.warning("Can't read when the next job is due, and will try again: %s", error)
            return datetime.now(UTC) + _RETRY_DELAY
        self._planned_wakeup_timestamp = first_due_timestamp
        return _decode_timestamp(min(first_due_timestamp, self._earliest_added_timestamp))

    def _is_interval_declared_at_startup(self, job: Job) -> bool:
        """Return whether a starting process adds this interval job, and hasn't chosen its first run."""
        trigger = job.trigger
        if not isinstance(trigger, IntervalTrigger) or job.id in self._declared_job_ids:
            return False
        # APScheduler only shows a missing ``start_date`` by its default: an interval after the creation.
        created_at = trigger.start_date.astimezone(UTC) - trigger.interval
        return (
            created_at <= datetime.now(UTC)
            and abs(created_at - self._started_at) <= _STARTUP_PERIOD
            and job.next_run_time is not None
            and _is_first_run_set_by_trigger(job)
        )

    def _try_claim_job(
        self, job_id: str, due_timestamp: str, index_entry: raftkv.Item, claim_expires_at: datetime
    ) -> _LoadedJob | None:
        """Claim and return the job of a due index entry. Return None if this scheduler shouldn't run it."""
        job_item = self._client.get(self._jobs_prefix + job_id)
        job = None
        # The index entry is stale if the job has since been removed, rescheduled or claimed.
        if job_item and _read_due_timestamp(job_item) == due_timestamp:
            job = self._try_load_job(job_item)
        if job is None or not self._can_submit_to_executor(job):
            self._ignored_index_entries.add((index_entry.key, index_entry.mod_revision))
            return None
        try:
            if self._skip_runs_predating_restore(job, job_item, index_entry):
                return None
            is_claimed = self._compare_and_set_job(
                job_id,
                expected_item=job_item,
                new_state=job.original_state,
                due_timestamp=_encode_timestamp(claim_expires_at),
                padding=_CLAIM_PADDING,
            )
        except raftkv.TooLarge as error:
            logger.error("Can't run the job %r. Give it smaller arguments: %s", job_id, error)
            self._ignored_index_entries.add((index_entry.key, index_entry.mod_revision))
            return None
        return job if is_claimed else None

    def _skip_runs_predating_restore(
        self, job: _LoadedJob, job_item: raftkv.Item | None, index_entry: raftkv.Item
    ) -> bool:
        """Skip the runs that were due between a backup and its restore. Return whether any were skipped.

        The old cluster may already have started those runs. For example, if a backup from 9:30 is restored at
        11:30, an hourly job skips 10:00 and 11:00, and next runs at 12:00.

        Nothing is skipped if the time of the restore is unknown, or if the job has ``coalesce=False``.
        """
        # Detect a restore by the index entry's ``create_revision``, which doesn't change when
        # ``replace_existing`` rewrites the job at startup.
        restore_info = self._client.restore_since(index_entry.key, index_entry.create_revision)
        if restore_info is None:
            return False
        restored_at = restore_info.time
        was_due_before_restore = restored_at is not None and job.next_run_time <= restored_at
        if restored_at is None or (was_due_before_restore and not job.coalesce):
            logger.warning(_MAY_REPEAT_WARNING, job.id)
            return False

        # Find the first run after the restore.
        next_run_time = job.next_run_time
        while next_run_time is not None and next_run_time <= restored_at:
            next_run_time = job.trigger.get_next_fire_time(next_run_time, restored_at)

        # The old cluster may have kept running after the restore, and already started this overdue run.
        if next_run_time is not None and next_run_time < datetime.now(UTC) - _OVERDUE_THRESHOLD:
            logger.warning(_MAY_REPEAT_WARNING, job.id)
        if not was_due_before_restore:
            return False
        logger.warning(
            "Skipping the runs of the job %r from %s to %s, which may have happened before raftkv was "
            "restored or recovered. Repeat lost work by hand",
            job.id,
            job.next_run_time,
            restored_at,
        )

        # A job without further runs is paused instead of removed, so that it can still be run by hand.
        new_state = job.original_state | {"next_run_time": next_run_time}
        self._compare_and_set_job(job.id, job_item, new_state, _encode_timestamp(next_run_time))
        return True

    def _can_submit_to_executor(self, job: Job) -> bool:
        """Return whether the job's executor would accept it. If not, the scheduler would drop the run."""
        if self._scheduler is None:
            return True
        try:
            if isinstance(self._scheduler._lookup_executor(job.executor), BasePoolExecutor):
                _raise_if_interpreter_is_exiting()
        except (KeyError, RuntimeError) as error:
            logger.warning("Can't start the job %r, leaving it to other schedulers: %s", job.id, error)
            return False
        return bool(self._scheduler.running)

    def _complete_claim(self, job_id: str, next_run_time: datetime | None) -> None:
        """Complete a claim by storing the next run time, or removing the job if it has none. Never raises."""
        run_timestamp = _encode_timestamp(self._claimed_jobs.pop(job_id).original_state["next_run_time"])
        try:
            while item := self._client.get(self._jobs_prefix + job_id):
                state = _unpickle_job_state(item)
                # Another process has paused or rescheduled the job, or has taken over and completed the run.
                if _encode_timestamp(state["next_run_time"]) != run_timestamp:
                    break
                state["next_run_time"] = next_run_time
                if state.pop(_REALIGN_FLAG, False) and next_run_time:
                    after_claim = self._claimed_at.astimezone(UTC) + timedelta(microseconds=1)
                    state["next_run_time"] = state["trigger"].get_next_fire_time(None, after_claim)
                new_state = state if state["next_run_time"] else None
                due_timestamp = _encode_timestamp(state["next_run_time"])
                if self._compare_and_set_job(job_id, item, new_state, due_timestamp):
                    break
        except Exception as error:
            # NB: Raising would kill the scheduler's thread.
            logger.warning(
                "The run of the job %r may be repeated, because recording it failed: %s", job_id, error
            )
            return
        if datetime.now(UTC) >= self._claimed_at + self._takeover_delay:
            logger.warning("The run of the job %r may be repeated: it was recorded too late", job_id)

    def _on_index_change(self, index: dict[str, raftkv.Item]) -> None:
        """Record the index entries, and wake the scheduler if a new one is due before its planned wakeup."""
        entries = {(key, entry.mod_revision) for key, entry in index.items() if self._is_index_key(key)}
        added = entries - self._known_index_entries - self._ignored_index_entries
        self._known_index_entries = entries
        if added:
            first_key, _ = min(added)
            due_timestamp, _ = self._parse_index_key(first_key)
            self._earliest_added_timestamp = min(self._earliest_added_timestamp, due_timestamp)
            planned_wakeup = self._planned_wakeup_timestamp
            if planned_wakeup is not None and due_timestamp < planned_wakeup and self._scheduler.running:
                self._scheduler.wakeup()

    def _is_index_key(self, key: str) -> bool:
        return re.match("[0-9]{18}/", key.removeprefix(self._index_prefix)) is not None

    def _parse_index_key(self, key: str) -> tuple[str, str]:
        due_timestamp, _, job_id = key.removeprefix(self._index_prefix).partition("/")
        return due_timestamp, job_id

    def _iter_index_by_due_time(self) -> Iterator[tuple[str, str, raftkv.Item]]:
        """Yield ``(due_timestamp, job_id, entry)`` for each entry that isn't ignored, earliest first."""
        start_key = self._index_prefix
        while True:
            page = self._client.page(
                start=start_key, end=self._index_prefix + _NEVER_DUE, limit=_MAX_BATCH_JOBS
            )
            for entry in page.items:
                is_ignored = (entry.key, entry.mod_revision) in self._ignored_index_entries
                if self._is_index_key(entry.key) and not is_ignored:
                    due_timestamp, job_id = self._parse_index_key(entry.key)
                    yield due_timestamp, job_id, entry
            if page.cursor is None:
                return
            # Continue at the smallest key after this page.
            start_key = page.items[-1].key + "\0"

    def _get_job_item_or_raise(self, job_id: str) -> raftkv.Item:
        item = self._client.get(self._jobs_prefix + job_id)
        if item is None:
            raise JobLookupError(job_id)
        return item

    def _compare_and_set_job(
        self,
        job_id: str,
        expected_item: raftkv.Item | None,
        new_state: JobState | None,
        due_timestamp: str = _NEVER_DUE,
        padding: bytes = b"",
    ) -> bool:
        """Update a job and its index entry if the job is still ``expected_item``. Return whether it was.

        If ``expected_item`` is None, the job must not exist. If ``new_state`` is None, the job is deleted.
        """
        key = self._jobs_prefix + job_id
        txn = self._client.txn()
        if expected_item is None:
            txn.when(raftkv.absent(key))
        else:
            txn.when(raftkv.ModRevision(key) == expected_item.mod_revision)
            old_timestamp = _read_due_timestamp(expected_item)
            if old_timestamp not in (due_timestamp, _NEVER_DUE):
                txn.then(raftkv.Delete(f"{self._index_prefix}{old_timestamp}/{job_id}"))
        if due_timestamp != _NEVER_DUE:
            txn.then(raftkv.Put(f"{self._index_prefix}{due_timestamp}/{job_id}", b""))
        if new_state is None:
            txn.then(raftkv.Delete(key))
        else:
            value = f"{due_timestamp}\n".encode() + pickle.dumps(new_state, protocol=5) + padding
            txn.then(raftkv.Put(key, value))
        return txn.commit().succeeded

    def _try_load_job(self, item: raftkv.Item) -> _LoadedJob | None:
        """Unpickle a stored job. If that fails, log a warning and return None."""
        job: _LoadedJob = _LoadedJob.__new__(_LoadedJob)
        try:
            stored_state = _unpickle_job_state(item)
            job.__setstate__(stored_state)
            if not _has_chosen_grace_time(stored_state):
                job.misfire_grace_time = None
                job.has_chosen_grace_time = False
            # The job itself doesn't keep ``_REALIGN_FLAG``.
            job.original_state = stored_state | _get_job_state(job)
        except Exception as error:
            # The job isn't deleted, because it may belong to a newer release of the application.
            logger.warning("Can't load the job %r, leaving it to other schedulers: %r", item.key, error)
            return None
        job._scheduler = self._scheduler
        job._jobstore_alias = self._alias
        return job


class _LoadedJob(Job):  # type: ignore[misc]
    """A job that remembers its state as loaded from the store, so that later changes can be detected."""

    original_state: JobState
    has_chosen_grace_time: bool

    def __setattr__(self, name: str, value: object) -> None:
        # ``modify_job(misfire_grace_time=None)`` is a choice, even if the value stays the same.
        if name == "misfire_grace_time":
            self.has_chosen_grace_time = True
        super().__setattr__(name, value)


class _UnchosenGraceTime(int):
    """Marks APScheduler's default grace time. For the scheduler's other job stores, it is a plain number."""

    def __reduce__(self) -> tuple[type[int], tuple[int]]:
        return int, (int(self),)


def _raise_if_interpreter_is_exiting() -> None:
    """Submit a no-op to a pool. Every pool raises ``RuntimeError`` while Python is shutting down."""
    with ThreadPoolExecutor() as pool:
        pool.submit(lambda: None)


def _has_chosen_grace_time(state: JobState) -> bool:
    """Return whether a stored job's grace time comes from its author, rather than from a default."""
    if state["misfire_grace_time"] is None:
        # Releases up to 0.9 stored no flags, and only stored None if it was chosen.
        return bool(state.get(_CHOSEN_NO_GRACE_FLAG, _CHOSEN_GRACE_FLAG not in state))
    return state["misfire_grace_time"] != _DEFAULT_GRACE_S or bool(state.get(_CHOSEN_GRACE_FLAG))


def _skip_superseded_runs(job: _LoadedJob, now: datetime) -> None:
    """Without a chosen grace time, drop a claimed job's missed runs after which another run is due.

    Unlike ``coalesce``, this keeps the runs within APScheduler's default grace time, which aren't missed.
    """
    if job.has_chosen_grace_time or job.coalesce:
        return
    now = now.astimezone(UTC)
    first_run_time = job.next_run_time
    while now - job.next_run_time > timedelta(seconds=_DEFAULT_GRACE_S):
        later_run_time = job.trigger.get_next_fire_time(job.next_run_time, now)
        if later_run_time is None or later_run_time > now:
            break
        job.next_run_time = later_run_time
    if job.next_run_time is not first_run_time:
        logger.warning(
            "Skipping the missed runs of the job %r from %s until its run at %s. To make them all up, choose "
            "a misfire_grace_time",
            job.id,
            first_run_time,
            job.next_run_time,
        )


def _merge_job_state(stored_state: JobState, job: Job) -> JobState:
    """Merge a user's update of ``job`` into ``stored_state``, without dropping or repeating a run."""
    state = _get_job_state(job)
    if isinstance(job, _LoadedJob):
        # The user modified a loaded job. Apply only the modified fields, to preserve concurrent updates.
        changes = {name: value for name, value in state.items() if value is not job.original_state[name]}
        # ``state`` is only a fallback: ``stored_state`` is empty if the stored job can't be unpickled.
        return state | stored_state | changes

    # Every process re-adds its jobs at startup. Keep the stored run time, so that this neither drops a due
    # run nor repeats a finished one.
    stored_run_time = stored_state.get("next_run_time")
    is_one_off = isinstance(job.trigger, DateTrigger)
    # A paused job has no run time.
    if not stored_run_time or not state["next_run_time"] or is_one_off:
        return state
    has_same_trigger = repr(stored_state["trigger"]) == repr(job.trigger)
    if not has_same_trigger or not _is_first_run_set_by_trigger(job):
        return state
    if not _was_moved_by_hand(job, stored_run_time):
        return state | {"next_run_time": stored_run_time}

    # An interval trigger counts from the previous run, so one manual run moves all later ones. Return to the
    # declared times, but let a due run happen first.
    if stored_run_time <= datetime.now(UTC):
        return state | {"next_run_time": stored_run_time, _REALIGN_FLAG: True}
    return state


def _is_pending_with_interval(state: JobState, interval: timedelta) -> bool:
    return bool(state.get("next_run_time")) and getattr(state["trigger"], "interval", None) == interval


def _was_moved_by_hand(job: Job, stored_run_time: datetime) -> bool:
    """Return whether the stored run time of a re-added job isn't one of its trigger's own times."""
    trigger, jitter = _split_off_jitter(job.trigger)
    run_time = stored_run_time.astimezone(UTC)
    # An interval's jitter accumulates, so any pending run may be the trigger's own. Don't drop it.
    if jitter and run_time < job.next_run_time:
        return False
    max_drift = jitter
    # Each run so far may have added its jitter. But no drift puts the next run more than an interval away.
    if isinstance(trigger, IntervalTrigger) and run_time - job.next_run_time <= trigger.interval + jitter:
        earlier_run_count = max(0, (run_time - trigger.start_date) // trigger.interval)
        max_drift = min(jitter * (earlier_run_count + 1), trigger.interval + jitter)
    fire_time = trigger.get_next_fire_time(None, run_time - max_drift)
    return fire_time is None or fire_time > run_time


def _is_first_run_set_by_trigger(job: Job) -> bool:
    """Return whether a new job's first run time comes from its trigger, rather than from the user."""
    trigger, jitter = _split_off_jitter(job.trigger)
    first_run_time = job.next_run_time.astimezone(UTC)
    # Ask the trigger which time it would choose now, and which it would have chosen before the first run. For
    # example, an hourly job added at 11:59:59 got 12:00, but at 12:00:01 its trigger would choose 13:00.
    before_first_run = min(first_run_time - jitter, datetime.now(UTC))
    possible_fire_times = (
        trigger.get_next_fire_time(None, before_first_run),
        trigger.get_next_fire_time(None, datetime.now(UTC)),
    )
    return any(
        fire_time and timedelta(0) <= first_run_time - fire_time <= jitter
        for fire_time in possible_fire_times
    )


def _split_off_jitter(trigger: BaseTrigger) -> tuple[BaseTrigger, timedelta]:
    """Return a copy of ``trigger`` without jitter, and the longest delay that the jitter adds."""
    exact_trigger = copy(trigger)
    jitter = timedelta(seconds=getattr(trigger, "jitter", None) or 0)
    if jitter:
        exact_trigger.jitter = None
    return exact_trigger, jitter


def _encode_timestamp(time: datetime | None) -> str:
    """Encode a time as 18 digits of Unix microseconds, so that the strings sort chronologically."""
    if time is None:
        return _NEVER_DUE
    # Use integer division, because a float would lose precision.
    microseconds = (time - _EPOCH) // timedelta(microseconds=1)
    return f"{max(0, microseconds):018d}"


def _decode_timestamp(timestamp: str) -> datetime | None:
    return None if timestamp == _NEVER_DUE else _EPOCH + timedelta(microseconds=int(timestamp))


def _read_due_timestamp(item: raftkv.Item) -> str:
    """Return a stored job's due timestamp, which is the first line of its value."""
    return item.value.partition(b"\n")[0].decode()


def _get_job_state(job: Job) -> JobState:
    state: JobState = job.__getstate__()
    is_chosen = not isinstance(job, _LoadedJob) or job.has_chosen_grace_time
    state[_CHOSEN_NO_GRACE_FLAG] = is_chosen and state["misfire_grace_time"] is None
    if isinstance(state["misfire_grace_time"], _UnchosenGraceTime):
        state["misfire_grace_time"] = None
    state[_CHOSEN_GRACE_FLAG] = state["misfire_grace_time"] == _DEFAULT_GRACE_S
    return state


def _unpickle_job_state(item: raftkv.Item) -> JobState:
    _due, _, pickled = item.value.partition(b"\n")
    state: JobState = pickle.loads(pickled)  # noqa: S301 - jobs hold any objects
    return state
