"""A scheduler for Celery's beat, of which any number can run at once. See docs/guide/schedulers.md.

There is no leader. Each beat has the entries in its own configuration, and only their state is shared, under
``celery-beat/{NAME}/``. ``last/ENTRY`` has the time and the number of an entry's last run. The beat that
advances it also writes the note ``unsent/ENTRY/NUMBER``, sends the task, and deletes the note. Any beat sends
the task of a note that has stayed for too long. Runs that failed to be sent, or are overdue, become one: only
the newest of their notes is kept.
"""

from __future__ import annotations

import json
import logging
from collections import defaultdict
from datetime import datetime, timedelta, timezone
from hashlib import sha256
from typing import Any
from uuid import uuid4

from celery.beat import ScheduleEntry, Scheduler
from celery.schedules import schedule as interval

import raftkv

logger = logging.getLogger(__name__)

_RETRY_DELAY_S = 1.0
# A run that is sent later than this counts as overdue.
_MAX_LATENESS = timedelta(seconds=1)
# Celery names an entry after its arguments, which may be too long for a key.
_MAX_NAME_BYTES = 200
_SKIPPED_AFTER_RESTORE = (
    "Skipping %s, which may have been sent before raftkv was restored or recovered. Repeat lost work by hand"
)


class RaftkvScheduler(Scheduler):  # type: ignore[misc]
    """Sends each run of a periodic task from one of the beats. Select it with ``beat_scheduler = "raftkv"``.

    It reads these settings of the Celery app:

    - ``raftkv_beat_name``: Beats with the same name share their runs. The default is the app's name.
    - ``raftkv_beat_takeover_s``: A run that wasn't sent is tried again after so many seconds, by default 30.
    - ``raftkv_client``: The ``Client`` to use. The default is one that the environment configures.
    """

    # An idle beat looks for unsent runs at this interval, in seconds.
    max_interval = 5.0

    _own_client: raftkv.Client | None = None
    _has_send_failed = False

    def setup_schedule(self) -> None:
        # NB: In the other order, the merge would remove Celery's own entries.
        self.merge_inplace(self.app.conf.beat_schedule)
        self.install_default_entries(self.schedule)

        name = self.app.conf.get("raftkv_beat_name") or self.app.main or "default"
        self._prefix = f"celery-beat/{{{name}}}/"
        self._takeover_s = float(self.app.conf.get("raftkv_beat_takeover_s", 30))
        if self._takeover_s <= 0:
            raise ValueError(f"raftkv_beat_takeover_s must be positive, not {self._takeover_s!r}")
        self._client: raftkv.Client = self.app.conf.get("raftkv_client")
        if self._client is None:
            self._client = self._own_client = raftkv.Client()

    def close(self) -> None:
        # Beat also closes schedulers that it has never set up.
        if self._own_client is not None:
            self._own_client.close()

    def tick(self) -> float:
        """Sends what is due, and returns the seconds until the next call."""
        # The first use waits for the broker, which must not happen while this beat has a run to send.
        _ = self.producer
        waits_s = [self.max_interval]
        try:
            items = {item.key: item for item in self._client.scan(self._prefix)}
            notes = defaultdict(list)
            for key, item in items.items():
                notes[key.rpartition("/")[0]].append(item)
            for entry in list(self.schedule.values()):
                unsent = notes[f"{self._prefix}unsent/{_entry_key_name(entry)}"]
                self._take_over_unsent_runs(entry, unsent)
                last = items.get(f"{self._prefix}last/{_entry_key_name(entry)}")
                waits_s.append(self._run_if_due(entry, last, unsent))
        except raftkv.RaftkvError as error:
            logger.warning("Can't use raftkv, so due tasks wait until the next attempt: %s", error)
            return _RETRY_DELAY_S
        return min(waits_s)

    def apply_async(self, *args: Any, **kwargs: Any) -> Any:
        """Sends a task, and remembers a failure, which Celery's ``apply_entry`` only logs."""
        self._has_send_failed = True
        result = super().apply_async(*args, **kwargs)
        self._has_send_failed = False
        return result

    def _run_if_due(self, entry: ScheduleEntry, last: raftkv.Item | None, unsent: list[raftkv.Item]) -> float:
        """Returns the seconds until the entry is to be checked again."""
        key = f"{self._prefix}last/{_entry_key_name(entry)}"
        now = self._client.now()
        if last is None:
            self._client.txn().when(raftkv.absent(key)).then(
                raftkv.Put(key, _encode_last_run(now, 0))
            ).commit()
            return 0.0

        entry.total_run_count = last.json()["count"]
        is_due, wait_s = self._is_due_at(entry, datetime.fromisoformat(last.json()["at"]), now)
        if is_due:
            if self._skip_restored_runs(entry, last, now):
                return 0.0
            count = entry.total_run_count + 1
            note_key = f"{self._prefix}unsent/{_entry_key_name(entry)}/{count}"
            task_id = entry.options.get("task_id") or str(uuid4())
            txn = self._client.txn().when(raftkv.ModRevision(key) == last.mod_revision)
            txn.then(
                raftkv.Put(key, _encode_last_run(now, count)),
                raftkv.Put(note_key, _encode_unsent_marker(now, task_id)),
            )
            if txn.commit().succeeded and not self._send_task(entry, note_key, task_id):
                self._delete_markers(unsent)
        return float(self.max_interval if wait_s is None else wait_s)

    def _skip_restored_runs(self, entry: ScheduleEntry, last: raftkv.Item, now: datetime) -> bool:
        """Skip the runs that were due between a backup and its restore. Return whether there were any."""
        restore = self._client.restore_since(last.key, last.mod_revision)
        if restore is None:
            return False
        last_run_at = datetime.fromisoformat(last.json()["at"])
        if restore.time is None or restore.time < last_run_at:
            logger.warning("raftkv was restored at an unknown time, so %s may repeat a run", entry.name)
            return False
        was_due, _ = self._is_due_at(entry, last_run_at, restore.time)
        if not was_due:
            self._warn_if_overdue(entry, last_run_at, now)
            return False
        skipped_until = restore.time
        if isinstance(entry.schedule, interval) and entry.schedule.run_every and not entry.schedule.relative:
            # Keep the interval's phase, so that later runs aren't postponed.
            skipped_until -= (restore.time - last_run_at) % entry.schedule.run_every
        logger.warning(_SKIPPED_AFTER_RESTORE, f"the runs of {entry.name} until {skipped_until}")
        self._warn_if_overdue(entry, skipped_until, now)
        txn = self._client.txn().when(raftkv.ModRevision(last.key) == last.mod_revision)
        txn.then(raftkv.Put(last.key, _encode_last_run(skipped_until, entry.total_run_count + 1))).commit()
        return True

    def _warn_if_overdue(self, entry: ScheduleEntry, last_run_at: datetime, now: datetime) -> None:
        """Warn of an overdue run after a restore: the old cluster may still have been serving at its time."""
        is_overdue, _ = self._is_due_at(entry, last_run_at, max(last_run_at, now - _MAX_LATENESS))
        if is_overdue:
            logger.warning("raftkv was restored or recovered, so %s may repeat an overdue run", entry.name)

    def _is_due_at(self, entry: ScheduleEntry, last: datetime, now: datetime) -> tuple[bool, float | None]:
        """Asks the entry's schedule, which sees ``now`` instead of this host's time."""
        schedule = entry.schedule
        # A crontab reads the hours of these times, so they must be in its time zone.
        zone = schedule.now().tzinfo or self.app.timezone
        # Celery adds to the wall clock's time. In the hour that is repeated, an entry would always be due.
        offset = last.astimezone(zone).utcoffset() or timedelta(0)
        is_plain_interval = isinstance(schedule, interval) and not schedule.relative
        if is_plain_interval or offset == now.astimezone(zone).utcoffset():
            zone = timezone(offset)
        entry.last_run_at = last.astimezone(zone)
        own_nowfun = schedule.nowfun
        schedule.nowfun = lambda: now.astimezone(zone)
        try:
            is_due, wait_s = self.is_due(entry)
        except Exception:
            # As in the scheduler of Celery 5.7, the other entries go on.
            logger.exception("Can't calculate the next run of %s. Correct its schedule", entry.name)
            return False, None
        finally:
            schedule.nowfun = own_nowfun
        return is_due, wait_s

    def _take_over_unsent_runs(self, entry: ScheduleEntry, unsent: list[raftkv.Item]) -> None:
        """Sends one run for all of the entry's notes that have stayed for too long."""
        if not unsent:
            return
        now = self._client.now()
        overdue = [note for note in unsent if _marker_age_s(note, now) >= self._takeover_s]
        if not overdue:
            return
        *older, note = sorted(overdue, key=lambda note: int(note.key.rpartition("/")[2]))
        self._delete_markers(older)
        task_id = note.json()["task_id"]
        if self._client.restore_since(note.key, note.mod_revision):
            logger.warning(_SKIPPED_AFTER_RESTORE, f"the task {task_id} of {entry.name}")
            self._delete_markers([note])
            return
        txn = self._client.txn().when(raftkv.ModRevision(note.key) == note.mod_revision)
        if txn.then(raftkv.Put(note.key, _encode_unsent_marker(now, task_id))).commit().succeeded:
            logger.warning("Taking over the task %s of %s, which may have been sent", task_id, entry.name)
            self._send_task(entry, note.key, task_id)

    def _delete_markers(self, notes: list[raftkv.Item]) -> None:
        for note in notes:
            self._client.delete(note.key)

    def _send_task(self, entry: ScheduleEntry, note_key: str, task_id: str) -> bool:
        """Sends a run, and deletes its note. Returns False if the run is still to be sent."""
        logger.info("Claimed a run of %s (%s) as %s", entry.name, entry.task, task_id)
        run = self.Entry(**dict(entry, options=entry.options | {"task_id": task_id}))
        self._has_send_failed = False

        # Monitors such as Sentry's wrap this method, and expect the producer as a keyword.
        self.apply_entry(run, producer=self.producer)
        if self._has_send_failed:
            logger.warning("Sending %s failed. A beat will try again in %g s", entry.name, self._takeover_s)
            return False
        self._client.delete(note_key)
        return True


def _entry_key_name(entry: ScheduleEntry) -> str:
    """Returns the entry's name in keys."""
    name = str(entry.name)
    return name if len(name.encode()) <= _MAX_NAME_BYTES else sha256(name.encode()).hexdigest()[:32]


def _marker_age_s(note: raftkv.Item, now: datetime) -> float:
    return (now - datetime.fromisoformat(note.json()["at"])).total_seconds()


def _encode_last_run(at: datetime, count: int) -> str:
    return json.dumps({"at": at.isoformat(), "count": count})


def _encode_unsent_marker(at: datetime, task_id: str) -> str:
    return json.dumps({"at": at.isoformat(), "task_id": task_id})
