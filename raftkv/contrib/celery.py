"""A Celery beat scheduler that supports multiple concurrent beat processes. See docs/guide/integrations.md.

There is no leader. Each beat process reads the schedule entries from its own configuration. Only their run
state is shared, under ``celery-beat/{NAME}/``:

- ``last/ENTRY`` holds the time and number (``count``) of the entry's last run.
- ``unsent/ENTRY/NUMBER`` is a *marker* for a claimed run whose task may not have reached the broker yet.

A process claims a run by advancing ``last/ENTRY`` and writing the marker in one transaction. It then sends
the task and deletes the marker. A marker *expires* after ``raftkv_beat_takeover_s``, and any process may then
send its task. An entry's failed or expired runs are coalesced: only their newest marker is kept.
"""

import json
import logging
from collections import defaultdict
from datetime import datetime, timedelta, timezone
from hashlib import sha256
from typing import Any, NamedTuple
from uuid import uuid4

from celery.beat import ScheduleEntry, Scheduler
from celery.schedules import schedule as IntervalSchedule

import raftkv

logger = logging.getLogger(__name__)

_RETRY_DELAY_S = 1.0
_CHECK_IMMEDIATELY_S = 0.0
# A run that is delayed by more than this counts as overdue.
_OVERDUE_THRESHOLD = timedelta(seconds=1)
# Longer entry names are hashed. Celery includes task arguments in the name, so it may not fit in a key.
_MAX_NAME_BYTES = 200
_HASHED_NAME_CHARS = 32
_SKIPPED_AFTER_RESTORE_WARNING = (
    "Skipping %s, which may have been sent before raftkv was restored or recovered. Repeat lost work by hand"
)


class _ScheduleStatus(NamedTuple):
    is_due: bool
    # None if the schedule gives no time, or can't be evaluated.
    next_check_in_s: float | None


class RaftkvScheduler(Scheduler):  # type: ignore[misc]
    """A scheduler that sends each run from one beat process. Select it with ``beat_scheduler = "raftkv"``.

    It reads these Celery settings:

    - ``raftkv_beat_name``: Processes with the same name share their runs. Defaults to the app's name.
    - ``raftkv_beat_takeover_s``: Seconds until an unsent run is retried. Defaults to 30.
    - ``raftkv_client``: The ``Client`` to use. By default, one is created from the environment.

    Entries stay in each process's configuration. A process ignores unknown ones, so two releases of an
    application can run side by side. A new entry's schedule starts when a process first sees it. A removed
    entry's keys stay until you delete them, so if you add it again, it runs at once if it has missed a run.

    Due times use the voters' median clock, so a host with a wrong clock can't suppress other hosts' runs. An
    interval is elapsed time, even across daylight saving changes. Crontabs keep Celery's rules, which differ
    from raftkv's: for example, both the day of the month and the weekday must match.
    """

    # Seconds between polls for unsent runs while idle.
    max_interval = 5.0

    # Set only if this scheduler created the client, and so must close it.
    _owned_client: raftkv.Client | None = None
    _has_send_failed = False

    def setup_schedule(self) -> None:
        # NB: Merge first, because merging would remove Celery's default entries.
        self.merge_inplace(self.app.conf.beat_schedule)
        self.install_default_entries(self.schedule)

        name = self.app.conf.get("raftkv_beat_name") or self.app.main or "default"
        self._prefix = f"celery-beat/{{{name}}}/"
        self._takeover_delay_s = float(self.app.conf.get("raftkv_beat_takeover_s", 30))
        if self._takeover_delay_s <= 0:
            raise ValueError(f"raftkv_beat_takeover_s must be positive, not {self._takeover_delay_s!r}")
        self._client: raftkv.Client = self.app.conf.get("raftkv_client")
        if self._client is None:
            self._client = self._owned_client = raftkv.Client()

    def close(self) -> None:
        # Celery may call this without having called ``setup_schedule``.
        if self._owned_client is not None:
            self._owned_client.close()

    def tick(self) -> float:
        """Send the tasks that are due, and return the number of seconds until the next tick."""
        # The first tick waits for the broker. That must not happen while this process holds a claimed run.
        self._wait_for_broker()
        check_delays_s = [self.max_interval]
        try:
            items = {item.key: item for item in self._client.scan(self._prefix)}
            items_by_directory = defaultdict(list)
            for key, item in items.items():
                directory, _, name = key.rpartition("/")
                # A marker is named after its run number. Other keys may belong to the application.
                if name.isdecimal():
                    items_by_directory[directory].append(item)
            for entry in list(self.schedule.values()):
                unsent_markers = items_by_directory[self._unsent_runs_directory(entry)]
                self._take_over_unsent_runs(entry, unsent_markers)
                last_run = items.get(self._last_run_key(entry))
                check_delays_s.append(self._claim_and_send_if_due(entry, last_run, unsent_markers))
        except raftkv.RaftkvError as error:
            logger.warning(
                "A raftkv request failed, so due tasks are delayed until the next attempt: %s", error
            )
            return _RETRY_DELAY_S
        return min(check_delays_s)

    def apply_async(self, *args: Any, **kwargs: Any) -> Any:
        """Send a task and record whether that failed, because Celery's ``apply_entry`` only logs errors."""
        try:
            result = super().apply_async(*args, **kwargs)
        except BaseException:
            self._has_send_failed = True
            raise
        self._has_send_failed = False
        return result

    def _last_run_key(self, entry: ScheduleEntry) -> str:
        return f"{self._prefix}last/{_encode_entry_name(entry)}"

    def _unsent_runs_directory(self, entry: ScheduleEntry) -> str:
        return f"{self._prefix}unsent/{_encode_entry_name(entry)}"

    def _wait_for_broker(self) -> None:
        """Create Celery's cached producer. The first call blocks until the broker is reachable."""
        _ = self.producer

    def _claim_and_send_if_due(
        self, entry: ScheduleEntry, last_run: raftkv.Item | None, older_markers: list[raftkv.Item]
    ) -> float:
        """Claim and send the entry's next run if it is due. Return the seconds until the next check."""
        last_run_key = self._last_run_key(entry)
        now = self._client.now()
        if last_run is None:
            # The entry is new, so its schedule starts now.
            txn = self._client.txn().when(raftkv.absent(last_run_key))
            txn.then(raftkv.Put(last_run_key, _encode_last_run(now, count=0))).commit()
            return _CHECK_IMMEDIATELY_S

        entry.total_run_count = last_run.json()["count"]
        last_run_at = _parse_timestamp(last_run)
        is_due, next_check_in_s = self._evaluate_schedule_at(entry, last_run_at, now)
        if is_due:
            if self._skip_runs_before_restore(entry, last_run, now):
                return _CHECK_IMMEDIATELY_S
            run_number = entry.total_run_count + 1
            marker_key = f"{self._unsent_runs_directory(entry)}/{run_number}"
            task_id = entry.options.get("task_id") or str(uuid4())
            is_claimed = self._put_if_unchanged(
                last_run,
                raftkv.Put(last_run_key, _encode_last_run(now, run_number)),
                raftkv.Put(marker_key, _encode_unsent_marker(now, task_id)),
            )
            if is_claimed and not self._try_send_claimed_run(entry, marker_key, task_id):
                # Sending failed. The new marker stays for a retry, and supersedes the older markers.
                self._delete_markers(older_markers)
        return float(self.max_interval if next_check_in_s is None else next_check_in_s)

    def _skip_runs_before_restore(self, entry: ScheduleEntry, last_run: raftkv.Item, now: datetime) -> bool:
        """Skip the runs that were due between a backup and its restore. Return whether any were skipped.

        Their tasks may already have been sent, in which case the restore has lost the record of that.
        """
        restore_info = self._client.restore_since(last_run.key, last_run.mod_revision)
        if restore_info is None:
            return False
        last_run_at = _parse_timestamp(last_run)
        if restore_info.time is None or restore_info.time < last_run_at:
            logger.warning("raftkv was restored at an unknown time, so %s may repeat a run", entry.name)
            return False
        if not self._evaluate_schedule_at(entry, last_run_at, restore_info.time).is_due:
            self._warn_if_run_may_repeat(entry, last_run_at, now)
            return False
        skipped_until = restore_info.time
        if _is_fixed_interval(entry) and entry.schedule.run_every:
            # Round down to a whole interval, so that later runs aren't postponed. For example, an hourly
            # entry last ran at 9:10, and the restore was at 11:30. Skip until 11:10, to run next at 12:10.
            skipped_until -= (restore_info.time - last_run_at) % entry.schedule.run_every
        logger.warning(_SKIPPED_AFTER_RESTORE_WARNING, f"the runs of {entry.name} until {skipped_until}")
        self._warn_if_run_may_repeat(entry, skipped_until, now)
        new_last_run = _encode_last_run(skipped_until, entry.total_run_count + 1)
        self._put_if_unchanged(last_run, raftkv.Put(last_run.key, new_last_run))
        return True

    def _warn_if_run_may_repeat(self, entry: ScheduleEntry, last_run_at: datetime, now: datetime) -> None:
        """Warn if a run is overdue after a restore, because the old cluster may already have sent it."""
        overdue_cutoff = max(last_run_at, now - _OVERDUE_THRESHOLD)
        if self._evaluate_schedule_at(entry, last_run_at, overdue_cutoff).is_due:
            logger.warning("raftkv was restored or recovered, so %s may repeat an overdue run", entry.name)

    def _evaluate_schedule_at(
        self, entry: ScheduleEntry, last_run_at: datetime, now: datetime
    ) -> _ScheduleStatus:
        """Set ``entry.last_run_at``, and evaluate the schedule at ``now`` instead of this host's time."""
        schedule = entry.schedule
        # A crontab schedule reads the hour fields of both times, so they must be in its time zone.
        zone = schedule.now().tzinfo or self.app.timezone
        # Celery does wall-clock arithmetic, so an entry would always be due during the repeated hour at the
        # end of daylight saving time. A fixed UTC offset avoids that.
        last_run_offset = last_run_at.astimezone(zone).utcoffset() or timedelta(0)
        current_offset = now.astimezone(zone).utcoffset()
        if _is_fixed_interval(entry) or last_run_offset == current_offset:
            zone = timezone(last_run_offset)
        entry.last_run_at = last_run_at.astimezone(zone)
        original_nowfun, original_zone = schedule.nowfun, schedule.tz
        schedule.nowfun = lambda: now.astimezone(zone)
        # A crontab converts both times to this zone.
        schedule.tz = zone
        try:
            is_due, next_check_in_s = self.is_due(entry)
        except Exception:
            # Like Celery's own scheduler, continue with the other entries.
            logger.exception("Can't calculate the next run of %s. Correct its schedule", entry.name)
            return _ScheduleStatus(is_due=False, next_check_in_s=None)
        finally:
            schedule.nowfun, schedule.tz = original_nowfun, original_zone
        return _ScheduleStatus(is_due, next_check_in_s)

    def _take_over_unsent_runs(self, entry: ScheduleEntry, markers: list[raftkv.Item]) -> None:
        """Coalesce the entry's expired markers into one run, and send it unless it predates a restore."""
        if not markers:
            return
        now = self._client.now()
        expired = [marker for marker in markers if _marker_age_s(marker, now) >= self._takeover_delay_s]
        if not expired:
            return
        *older_markers, newest_marker = sorted(expired, key=_marker_run_number)
        self._delete_markers(older_markers)
        task_id = newest_marker.json()["task_id"]
        restore_info = self._client.restore_since(newest_marker.key, newest_marker.mod_revision)
        if restore_info:
            logger.warning(_SKIPPED_AFTER_RESTORE_WARNING, f"the task {task_id} of {entry.name}")
            self._delete_markers([newest_marker])
            return
        # Claim the run by refreshing its marker's time, so that only one process takes it over.
        refresh_marker = raftkv.Put(newest_marker.key, _encode_unsent_marker(now, task_id))
        if self._put_if_unchanged(newest_marker, refresh_marker):
            logger.warning("Taking over the task %s of %s, which may have been sent", task_id, entry.name)
            self._try_send_claimed_run(entry, newest_marker.key, task_id)

    def _put_if_unchanged(self, item: raftkv.Item, *puts: raftkv.Put) -> bool:
        txn = self._client.txn().when(raftkv.ModRevision(item.key) == item.mod_revision)
        return txn.then(*puts).commit().succeeded

    def _delete_markers(self, markers: list[raftkv.Item]) -> None:
        for marker in markers:
            self._client.delete(marker.key)

    def _try_send_claimed_run(self, entry: ScheduleEntry, marker_key: str, task_id: str) -> bool:
        """Send a claimed run and delete its marker. If sending fails, keep the marker and return False."""
        logger.info("Claimed a run of %s (%s) as %s", entry.name, entry.task, task_id)
        entry_with_task_id = self.Entry(**dict(entry, options=entry.options | {"task_id": task_id}))
        self._has_send_failed = False

        # Monitors such as Sentry's wrap ``apply_entry``, and expect the producer as a keyword.
        self.apply_entry(entry_with_task_id, producer=self.producer)
        if self._has_send_failed:
            logger.warning(
                "Sending %s failed. A beat will try again in %g s", entry.name, self._takeover_delay_s
            )
            return False
        self._client.delete(marker_key)
        return True


def _encode_entry_name(entry: ScheduleEntry) -> str:
    """Return the entry's name as used in keys, hashed if it is too long."""
    name = str(entry.name)
    if len(name.encode()) <= _MAX_NAME_BYTES:
        return name
    return sha256(name.encode()).hexdigest()[:_HASHED_NAME_CHARS]


def _marker_run_number(marker: raftkv.Item) -> int:
    _, _, number = marker.key.rpartition("/")
    return int(number)


def _marker_age_s(marker: raftkv.Item, now: datetime) -> float:
    return (now - _parse_timestamp(marker)).total_seconds()


def _parse_timestamp(item: raftkv.Item) -> datetime:
    return datetime.fromisoformat(item.json()["at"])


def _is_fixed_interval(entry: ScheduleEntry) -> bool:
    return isinstance(entry.schedule, IntervalSchedule) and not entry.schedule.relative


def _encode_last_run(last_run_at: datetime, count: int) -> str:
    return json.dumps({"at": last_run_at.isoformat(), "count": count})


def _encode_unsent_marker(claimed_at: datetime, task_id: str) -> str:
    return json.dumps({"at": claimed_at.isoformat(), "task_id": task_id})
