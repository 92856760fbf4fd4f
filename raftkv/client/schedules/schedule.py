"""Distributed cron: runs a function at each due time on one of several processes.

The processes elect a leader, which claims each due time with a write before it runs the function. Every write
is conditional on still holding the leadership, so each due time is claimed only once, even if a paused
process resumes and acts as the leader. The run for one due time may take several attempts.

Operators pause, resume and trigger a schedule through keys of their own (``controls.py``). Whenever
those change, the leader reads the whole schedule again, as it does after its election.

Nodes also read the keys that this module writes, which ``protocol/schedules.py`` declares.
"""

import json
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Literal, get_args

from raftkv.base.durations import Duration, to_seconds, to_timeout_s
from raftkv.client.calls.restores import RestoreInfo
from raftkv.client.encoding import check_positive_int
from raftkv.client.errors import LockLost
from raftkv.client.locks.lock import AsyncLeadership, describe_current_process
from raftkv.client.operations import Compare, Delete, ModRevision, Operation, Put, Txn
from raftkv.client.recipes.base import RecipeClientProtocol, build_recipe_prefix, logger
from raftkv.client.recipes.leader import campaign_until_stopped
from raftkv.client.recipes.lifecycle import (
    DEFAULT_GRACE_S,
    ActivityStopped,
    StoppableActivity,
    parse_time_limit_s,
)
from raftkv.client.retry_state import RetryState
from raftkv.client.runtime.interface import Runtime, expire_now
from raftkv.client.schedules.backoff import compute_excused_delay_s, compute_retry_wait_s, parse_backoff_s
from raftkv.client.schedules.clock import REFRESH_INTERVAL_S, ClusterWallClock
from raftkv.client.schedules.controls import Control, ControlsChanged, ScheduleControls
from raftkv.client.schedules.cron import CronExpression, ScheduleExpression, parse_expression
from raftkv.errors import RaftkvError
from raftkv.protocol.schedules import (
    RETAINED_RUNS,
    STATE_KEY,
    TRIGGERED_KEY,
    ScheduleState,
    StoredRun,
    build_run_key,
)

# What to do about missed due times: run only the latest ("once"), run each of them ("all"), or run the latest
# only if it is at most ``_MAX_LATENESS_S`` late ("skip").
MissedRunPolicy = Literal["once", "all", "skip"]

# With missed="skip", a run that is later than this is skipped.
_MAX_LATENESS_S = 60.0
# Warn if the clocks go back to more than this long before the previous due time.
_MAX_CLOCK_REWIND_S = 60.0
_MAX_ERROR_CHARS = 500
_MAX_TASK_CHARS = 200
MAX_ATTEMPTS = 1_000_000

# The longest that a cancellation waits for its run to be recorded as interrupted, except during shutdown.
_RECORD_INTERRUPTION_TIMEOUT_S = 2.0

# When a standby compares its settings with the stored ones. The delay lets the first election finish.
_STANDBY_CHECK_DELAY_S = 1.0
_STANDBY_CHECK_INTERVAL_S = 60.0

_UNKNOWN_OUTCOME_MESSAGE = (
    "The cluster was restored or recovered. Check whether this run happened, or run it by hand"
)


class RunInterrupted(LockLost):
    """Raised by a function that has stopped early because the leadership was about to end."""


class Run:
    """A scheduled run that this process has claimed. It is passed to the scheduled function.

    Attributes:
        due: The scheduled time, in the schedule's time zone. It stays the same across retries, so it can
            serve as an idempotency key. For a manual run, it is the time of the trigger. That is never a
            whole second, so it differs from all scheduled times. The exception is a trigger with ``due``,
            whose run has that scheduled time, as a retry does.
        manual: Whether an operator triggered this run. Such a run isn't retried.
        fencing_token: A number that increases with each attempt.
        attempt: 1 for the first attempt at this run, 2 for the second, and so on. One that is cut short by a
            shutdown or cancellation normally doesn't count.
    """

    def __init__(
        self,
        due: datetime,
        fencing_token: int,
        attempt: int,
        leadership: AsyncLeadership,
        activity: StoppableActivity,
        *,
        manual: bool = False,
    ) -> None:
        self.due = due
        self.manual = manual
        self.fencing_token = fencing_token
        self.attempt = attempt
        self._leadership = leadership
        self._activity = activity
        self._is_overdue = False
        # The name and the id of the task that the run has enqueued.
        self._task: tuple[str, str] | None = None

    def enqueued(self, task: str, task_id: str) -> None:
        """Record that this run only enqueued a task, so that it ends as ``enqueued``, not ``succeeded``.

        Args:
            task: The name of the task. Its first 200 characters are kept.
            task_id: The id by which its result can be found, with the same limit.
        """
        self._task = (task[:_MAX_TASK_CHARS], task_id[:_MAX_TASK_CHARS])

    @property
    def lost(self) -> bool:
        """Whether a blocking function must return now.

        True if another process may have taken over, or the time limit or grace period has expired.
        """
        return self._is_overdue or self._leadership.lost

    @property
    def stopping(self) -> bool:
        """Whether a graceful shutdown has started, leaving the run only its grace period."""
        return self._activity.is_stopping

    @property
    def valid_until(self) -> float:
        """The ``time.monotonic()`` until which no other process takes over. Each renewal extends it."""
        return self._leadership.valid_until

    def held(self) -> Compare:
        """Create a condition, checked by the cluster, that no other process has taken over.

        Returns:
            A condition for ``when`` of a transaction.
        """
        return self._leadership.held()


def check_schedule(
    cron: str | timedelta,
    *,
    timezone: str = "UTC",
    missed: MissedRunPolicy = "once",
    max_attempts: int = 5,
    backoff: Duration | None = None,
    ttl: Duration = 10.0,
    grace: Duration | None = DEFAULT_GRACE_S,
    time_limit: Duration | None = None,
) -> None:
    """Validate arguments for a client's ``schedule``, without sending a request.

    Args:
        cron: The cron expression or interval.
        timezone: The name of its time zone.
        missed: The policy for missed runs.
        max_attempts: The maximum number of attempts per run.
        backoff: Seconds until the first retry of a failed run.
        ttl: Seconds until another process takes over. The cluster's minimum isn't checked.
        grace: Seconds that a run may continue during a graceful shutdown.
        time_limit: Seconds after which a run counts as failed.

    Raises:
        ValueError: An argument is invalid, or the expression is never due, or has a step that exceeds its
            field.
        TypeError: An argument has the wrong type, such as a number for ``cron``.
    """
    if missed not in get_args(MissedRunPolicy):
        raise ValueError(f"missed must be one of {', '.join(get_args(MissedRunPolicy))}, got {missed!r}")
    expression = parse_expression(cron, timezone)
    if isinstance(expression, CronExpression) and expression.has_oversized_step:
        raise ValueError(
            f"{cron!r} has a step that exceeds its field, so it would be due more often than the step says: "
            "a minute step above 60 means every hour. Give an interval instead, like '@every 90m'"
        )
    # These calls are made only for the errors that they raise.
    expression.next_due_after(time.time())
    check_positive_int("max_attempts", max_attempts, MAX_ATTEMPTS)
    parse_backoff_s(backoff)
    to_seconds(ttl)
    to_timeout_s(grace)
    parse_time_limit_s(time_limit)


class ScheduleRunner:
    """Runs a schedule while this process is its leader. Raises ``ValueError`` for invalid arguments."""

    def __init__(
        self,
        runtime: Runtime,
        client: RecipeClientProtocol,
        name: str,
        cron: ScheduleExpression,
        function: Callable[[Run], Awaitable[object]],
        *,
        clock: ClusterWallClock,
        missed_policy: MissedRunPolicy,
        is_retry_enabled: bool,
        max_attempts: int,
        backoff: Duration | None,
        time_limit: Duration | None,
    ) -> None:
        check_schedule(cron.expression, timezone=cron.timezone, missed=missed_policy)
        self._runtime = runtime
        self._client = client
        self._clock = clock
        self._name = name
        self._cron = cron
        self._function = function
        self._missed_policy = missed_policy
        self._is_retry_enabled = is_retry_enabled
        self._max_attempts = check_positive_int("max_attempts", max_attempts, MAX_ATTEMPTS)
        self._backoff_s = parse_backoff_s(backoff)
        self._time_limit_s = parse_time_limit_s(time_limit)
        self._prefix = build_recipe_prefix("schedules", name)
        self.election_name = f"{self._prefix}leader"
        self.election_value = describe_current_process()
        self._controls = ScheduleControls(runtime, client, self._prefix)
        # The latest due time that this process has claimed. Unlike the stored state, it isn't rolled back
        # when the cluster is restored from a backup.
        self._last_claimed_due_at_s = 0.0
        # The ``mod_revision`` of the state that this process last read or wrote; 0 if there was none.
        self._state_revision = 0
        # The records of runs that may have delayed the next, oldest first, also those of earlier leaders.
        self._records: deque[StoredRun] = deque(maxlen=RETAINED_RUNS)

    async def run(self, activity: StoppableActivity, leadership: AsyncLeadership) -> None:
        """Campaign, and run the schedule whenever elected. Raises like ``campaign_until_stopped``."""
        check_task = self._runtime.spawn(self._warn_about_conflicting_settings(leadership))
        try:
            await campaign_until_stopped(
                self._runtime, activity, leadership, partial(self._run_while_leader, activity)
            )
        finally:
            self._runtime.cancel(check_task)

    async def _warn_about_conflicting_settings(self, leadership: AsyncLeadership) -> None:
        """While on standby, warn once about each stored expression and time zone that isn't this runner's."""
        own_settings = (self._cron.expression, self._cron.timezone)
        seen_settings = {own_settings}
        await self._runtime.sleep(_STANDBY_CHECK_DELAY_S)
        while True:
            stored_settings = await self._fetch_stored_settings() if leadership.lost else None
            # This process may have been elected during the read.
            if stored_settings and stored_settings not in seen_settings and leadership.lost:
                seen_settings.add(stored_settings)
                logger.warning(
                    "The schedule %r runs at %r (%s). This process is on standby, so its %r (%s) only "
                    "applies if it takes over. Stop the other schedulers, or use another name",
                    self._name,
                    *stored_settings,
                    *own_settings,
                )
            await self._runtime.sleep(_STANDBY_CHECK_INTERVAL_S)

    async def _fetch_stored_settings(self) -> tuple[str, str] | None:
        """Return the stored expression and time zone, or None if they can't be read."""
        # The campaign already reports outages and rejections.
        with suppress(RaftkvError):
            page = await self._client.page(prefix=self._state_key, limit=1)
            if page.items and page.items[0].key == self._state_key:
                state: ScheduleState = page.items[0].json()
                return state["cron"], state["timezone"]
        return None

    async def _run_while_leader(
        self, activity: StoppableActivity, leadership: AsyncLeadership, retry_state: RetryState
    ) -> None:
        """Run the function at each due time, until ``ActivityStopped``, ``LockLost`` or a request error.

        ``activity`` enforces the time limit and graceful shutdown.
        """
        watch_task = self._runtime.spawn(self._controls.watch())
        poll_task = self._runtime.spawn(self._controls.poll())
        try:
            while True:
                state, record = await activity.wait_unless_stopped(
                    partial(self._take_over_schedule, leadership)
                )
                retry_state.record_success()
                with suppress(ControlsChanged):
                    await self._run_until_controls_change(activity, leadership, state, record)
        finally:
            self._runtime.cancel(watch_task)
            self._runtime.cancel(poll_task)

    async def _run_until_controls_change(
        self,
        activity: StoppableActivity,
        leadership: AsyncLeadership,
        state: ScheduleState,
        record: StoredRun | None,
    ) -> None:
        """Execute runs. Return after a trigger was consumed, or raise ``ControlsChanged``.

        Either way, ``state`` may be ahead of the stored state, and must be read again.
        """
        is_paused = self._controls.is_paused
        trigger = self._controls.trigger
        while True:
            due_at_s = self._cron.next_due_after(state["last"])
            run_to_retry = record if record is not None and self._should_retry_run(record) else None
            if trigger is not None:
                # Manual and scheduled runs start in the order of their times, so neither starves the other.
                # But a scheduled run waits for at most one manual run.
                follows_manual_run = record is not None and record.get("manual", False)
                is_trigger_first = self._clock.now() < due_at_s or (
                    trigger.requested_at_s < due_at_s and not follows_manual_run
                )
                if is_trigger_first or is_paused or run_to_retry is not None:
                    await self._consume_trigger(activity, leadership, state, trigger)
                    return

            # Finish retrying the previous run before waiting for the next due time.
            if run_to_retry is not None and not is_paused:
                record = await self._retry_run(activity, leadership, state, run_to_retry)
                continue

            await activity.wait_unless_stopped(
                partial(self._sleep_until_due, leadership, due_at_s, previous_due_at_s=state["last"])
            )
            if is_paused or self._missed_policy != "all":
                # If several due times have passed, jump to the latest.
                due_at_s = self._cron.find_last_due(due_at_s, self._clock.now())
            self._mark_handled_until(state, due_at_s)
            if is_paused:
                # The resume would skip this time too, but a trigger can only repeat a stored due time.
                await activity.wait_unless_stopped(partial(self._store_skip, leadership, state))
            elif self._missed_policy == "skip" and self._is_too_late(due_at_s):
                logger.warning(
                    "The schedule %r is skipping the run due at %s",
                    self._name,
                    self._cron.to_local_time(due_at_s),
                )
                await activity.wait_unless_stopped(partial(self._store_skip, leadership, state))
            else:
                record = await self._run_attempt(activity, leadership, state, due_at_s, attempt=1)

    async def _retry_run(
        self,
        activity: StoppableActivity,
        leadership: AsyncLeadership,
        state: ScheduleState,
        record: StoredRun,
    ) -> StoredRun:
        """Wait for the backoff, execute the next attempt of the run in ``record``, and return its record."""
        wait_s = compute_retry_wait_s(
            record,
            self._cron,
            backoff_s=self._backoff_s,
            next_due_at_s=self._cron.next_due_after(state["last"]),
            now=self._clock.now(),
        )
        await activity.wait_unless_stopped(partial(self._sleep_while_leader, leadership, wait_s))
        due_at_s = datetime.fromisoformat(record["due"]).timestamp()
        return await self._run_attempt(activity, leadership, state, due_at_s, attempt=record["used"] + 1)

    async def _consume_trigger(
        self,
        activity: StoppableActivity,
        leadership: AsyncLeadership,
        state: ScheduleState,
        trigger: Control,
    ) -> None:
        """Execute the manual run, or drop its trigger if that comes from a backup."""
        is_from_backup = await activity.wait_unless_stopped(
            partial(self._client.restore_since, self._trigger_key, trigger.revision)
        )
        if not is_from_backup:
            await self._run_attempt(activity, leadership, state, trigger.time_s, attempt=1, is_manual=True)
            return
        await activity.wait_unless_stopped(
            partial(self._write_unless_controls_changed, leadership, Delete(self._trigger_key))
        )
        logger.warning(
            "The cluster was restored or recovered, so the manual run of the schedule %r that was triggered "
            "at %s may have happened. It was dropped: check it, and trigger it again if necessary",
            self._name,
            self._cron.to_local_time(trigger.requested_at_s),
        )

    def _is_too_late(self, due_at_s: float) -> bool:
        """Return whether ``missed="skip"`` skips a due time. Manual runs and retries don't count."""
        excused_s = compute_excused_delay_s(self._records, due_at_s)
        return self._clock.now() - due_at_s - excused_s > _MAX_LATENESS_S

    async def _store_skip(self, leadership: AsyncLeadership, state: ScheduleState) -> None:
        await self._write_unless_controls_changed(leadership, _build_json_put(self._state_key, state))

    def _mark_handled_until(self, state: ScheduleState, until_s: float) -> None:
        next_due = self._cron.to_local_time(self._cron.next_due_after(until_s))
        state["last"] = until_s
        state["next"] = {"after": until_s, "due": next_due.isoformat()}

    def _should_retry_run(self, record: StoredRun) -> bool:
        is_retryable = record["status"] != "succeeded" and not record.get("is_final")
        # A record without ``used`` counts as having no attempts left.
        used_attempts = record.get("used", self._max_attempts)
        return self._is_retry_enabled and is_retryable and used_attempts < self._max_attempts

    async def _sleep_until_due(
        self, leadership: AsyncLeadership, due_at_s: float, *, previous_due_at_s: float
    ) -> None:
        """Wait until ``due_at_s``. Warn once if the clocks went back to well before the previous due time."""
        has_warned = False
        while (now := await self._clock.fetch_time()) < due_at_s:
            if previous_due_at_s > now + _MAX_CLOCK_REWIND_S and not has_warned:
                has_warned = True
                logger.warning(
                    "The schedule %r stalls until %s, which it had reached before the cluster's clocks were "
                    "set back. To continue now, stop its schedulers, run raftkv cron NAME --delete, and "
                    "start them again",
                    self._name,
                    self._cron.to_local_time(previous_due_at_s),
                )
            await self._sleep_while_leader(leadership, min(due_at_s - now, REFRESH_INTERVAL_S))

    async def _sleep_while_leader(self, leadership: AsyncLeadership, delay_s: float) -> None:
        """Sleep for ``delay_s``, but raise ``LockLost`` or ``ControlsChanged`` as soon as that happens."""
        controls = self._controls
        deadline = self._runtime.time() + delay_s
        while True:
            with suppress(TimeoutError):
                async with self._runtime.timeout(deadline - self._runtime.time()) as timeout:
                    with controls.changed.subscribe(partial(expire_now, timeout)):
                        if not controls.may_have_changed:
                            await leadership.wait_lost()
            leadership.check()
            if not controls.may_have_changed:
                return
            await controls.check_unchanged()

    async def _take_over_schedule(
        self, leadership: AsyncLeadership
    ) -> tuple[ScheduleState, StoredRun | None]:
        """Take over the schedule as its new leader, and return the state and the latest record, if any.

        An unchanged schedule keeps its next due time, whereas a new or changed schedule has no missed runs.
        Due times before the latest resume are skipped. A run that is still recorded as running is marked as
        interrupted.
        """
        now = await self._clock.fetch_time()
        items = {item.key: item async for item in self._client.scan(self._prefix)}
        self._controls.load(items.values())
        # NB: Applications may keep their own keys below the prefix, so only known keys are parsed.
        state_item = items.get(self._state_key)
        stored_state: Any = {"runs": 0} if state_item is None else state_item.json()
        state: ScheduleState = stored_state
        is_unchanged = self._cron.has_same_due_times(state.get("cron"), state.get("timezone"))
        handled_until = state["last"] if is_unchanged else max(now, state.get("last", 0))
        state = state | {"cron": self._cron.expression, "timezone": self._cron.timezone}
        self._mark_handled_until(state, max(handled_until, self._controls.resumed_at_s))
        self._records.clear()
        for number in range(state["runs"], max(0, state["runs"] - RETAINED_RUNS), -1):
            if (record_item := items.get(self._build_record_key(number))) is None:
                break
            self._records.appendleft(record_item.json())
        record = self._records[-1] if self._records else None
        self._state_revision = 0 if state_item is None else state_item.mod_revision

        # Check whether the cluster was restored from a backup since the state was last written.
        restore_info = None
        if state_item is not None:
            restore_info = await self._client.restore_since(state_item.key, state_item.mod_revision)
        if restore_info:
            # A resume may be later than the restore, so it says nothing about the restore's time.
            uncertain_until = self._estimate_old_cluster_stop_time(restore_info, handled_until=handled_until)
            record = await self._handle_cluster_restore(leadership, uncertain_until, state, record)
        elif state != stored_state:
            await self._write_as_leader(leadership, _build_json_put(self._state_key, state))
        if record is not None and record["status"] == "running":
            record["status"] = "interrupted"
            await self._record_attempt_result(leadership, self._latest_record_key(state), record)
        self._log_next_due(self._cron.next_due_after(state["last"]), now)
        return state, record

    def _log_next_due(self, due_at_s: float, now: float) -> None:
        if self._controls.is_paused:
            logger.info("The schedule %r is paused", self._name)
            return
        if due_at_s > now:
            due_phrase = "is next due at"
        elif self._missed_policy == "skip":
            due_phrase = "was due at"
        else:
            due_phrase = "is catching up from"
        logger.info("The schedule %r %s %s", self._name, due_phrase, self._cron.to_local_time(due_at_s))

    async def _handle_cluster_restore(
        self,
        leadership: AsyncLeadership,
        uncertain_until: float,
        state: ScheduleState,
        record: StoredRun | None,
    ) -> StoredRun | None:
        """Handle a restore from a backup, which lost the records of all later runs. Return the latest record.

        For example, a backup from 09:30 is restored at 12:30. An hourly schedule's runs for 10:00, 11:00 and
        12:00 are *uncertain*: they may have happened on the old cluster. So that they aren't repeated, this
        writes one "interrupted" record for 12:00, and sets ``state["last"]`` to 12:00 in place. With
        ``missed="all"``, it skips nothing, and warns that the runs may be repeated.
        """
        first_due_at_s = self._cron.next_due_after(state["last"])
        skips_uncertain_runs = self._missed_policy != "all"
        uncertain_times: list[str] = []
        operations: list[Operation] = []
        # A run that was unfinished in the backup may have finished since.
        if record is not None and (record["status"] == "running" or self._should_retry_run(record)):
            uncertain_times.append(record["due"])
            if skips_uncertain_runs:
                record = _mark_outcome_unknown(record)
                operations.append(_build_json_put(self._latest_record_key(state), record))
        # Runs may also have become due between the backup and the restore. One record stands for all of them.
        if first_due_at_s <= uncertain_until:
            last_due_at_s = self._cron.find_last_due(first_due_at_s, uncertain_until)
            uncertain_times += [
                self._cron.to_local_time(due).isoformat() for due in (first_due_at_s, last_due_at_s)
            ]
            if skips_uncertain_runs:
                self._mark_handled_until(state, last_due_at_s)
                state["runs"] += 1
                record = _mark_outcome_unknown(
                    StoredRun(
                        due=uncertain_times[-1],
                        process="unknown",
                        started=self._format_now(),
                        status="running",
                    )
                )
                operations.append(_build_json_put(self._latest_record_key(state), record))
                operations += self._build_prune_operations(state)
        if uncertain_times:
            self._warn_about_uncertain_runs(uncertain_times[0], uncertain_times[-1])
        self._warn_if_catch_up_may_repeat_run(max(uncertain_until, state["last"]))

        # Write even an unchanged state: its new revision marks the restore as handled.
        await self._write_as_leader(leadership, _build_json_put(self._state_key, state), *operations)
        return record

    def _estimate_old_cluster_stop_time(self, restore_info: RestoreInfo, *, handled_until: float) -> float:
        """Return the Unix time until which runs may have happened on the cluster that a restore replaced."""
        # Use the current time if the restore's time is unknown, or implausibly precedes the restored state.
        restored_at_s = self._clock.now()
        if restore_info.time is not None and restore_info.time.timestamp() >= handled_until:
            restored_at_s = restore_info.time.timestamp()
        # The old cluster may have kept serving this process after the restored one started.
        return max(restored_at_s, self._last_claimed_due_at_s)

    def _warn_about_uncertain_runs(self, first_due_iso: str, last_due_iso: str) -> None:
        if self._missed_policy == "all":
            consequence = 'Catching up may repeat them, because of missed="all"'
        else:
            consequence = "They won't be repeated: check them, and repeat lost work by hand"
        logger.warning(
            "The cluster was restored or recovered, so the runs of the schedule %r from %s to %s may "
            "have happened. %s",
            self._name,
            first_due_iso,
            last_due_iso,
            consequence,
        )

    def _warn_if_catch_up_may_repeat_run(self, uncertain_until: float) -> None:
        # ``uncertain_until`` is only an estimate: the old cluster may have served for longer, and the
        # reported restore time can even be that of an earlier restore.
        next_due_at_s = self._cron.next_due_after(uncertain_until)
        if next_due_at_s <= self._clock.now():
            logger.warning(
                "The cluster was restored or recovered, and the schedule %r is overdue since %s. Catching up "
                "may repeat a run if the old cluster was still serving then",
                self._name,
                self._cron.to_local_time(next_due_at_s),
            )

    async def _run_attempt(
        self,
        activity: StoppableActivity,
        leadership: AsyncLeadership,
        state: ScheduleState,
        due_at_s: float,
        *,
        attempt: int,
        is_manual: bool = False,
    ) -> StoredRun:
        """Claim and execute one attempt of the run scheduled for ``due_at_s``, and return its record.

        This advances the record number in ``state`` in place, and stores ``state`` along with the claim.
        Raises ``ControlsChanged`` if that prevented the claim.
        """
        state["runs"] += 1
        record_key = self._latest_record_key(state)
        local_due = self._cron.to_local_time(due_at_s)
        record: StoredRun = {
            "due": local_due.isoformat(),
            "status": "running",
            "process": describe_current_process().decode(errors="backslashreplace"),
            "started": self._format_now(),
            "attempt": attempt,
            "used": attempt,
        }
        deletes = self._build_prune_operations(state)
        if is_manual:
            record |= {"manual": True, "is_final": True}
            deletes.append(Delete(self._trigger_key))
        async with activity.timeout_on_shutdown():
            fencing_token = await self._write_unless_controls_changed(
                leadership,
                _build_json_put(self._state_key, state),
                _build_json_put(record_key, record),
                *deletes,
            )
        if attempt == 1 and not is_manual:
            # With ``missed="skip"``, later runs aren't due yet, so nothing before this one has delayed them.
            self._records.clear()
        # The result is added to the record in place.
        self._records.append(record)
        if not is_manual:
            self._last_claimed_due_at_s = due_at_s
        claimed_run = Run(local_due, fencing_token, attempt, leadership, activity, manual=is_manual)
        try:
            error = await self._call_user_function(activity, claimed_run)
        except TypeError as usage_error:
            # The function returned no awaitable. It may have done its work, so the run must not be retried.
            record |= {"error": repr(usage_error), "is_final": True, "ended": self._format_now()}
            record["status"] = "failed"
            with suppress(RaftkvError):
                async with activity.timeout_on_shutdown():
                    await self._record_attempt_result(leadership, record_key, record)
            raise
        except BaseException as interruption:
            # Recording the interruption refunds the attempt. Skip that for ``SystemExit``, so that a function
            # that always calls ``sys.exit`` eventually runs out of attempts.
            if not isinstance(interruption, SystemExit) and not leadership.lost:
                await self._runtime.run_cleanup(
                    self._record_interruption(activity, leadership, record_key, record)
                )
            raise
        if error is None:
            record["status"] = "succeeded"
        else:
            # If the leadership was lost, the run counts as interrupted rather than failed.
            leadership.check()
            message = "The run due at %s of the schedule %r has failed: %r"
            logger.error(message, local_due, self._name, error, exc_info=error)
            is_final = is_manual or not self._is_retry_enabled
            record |= {"error": repr(error)[:_MAX_ERROR_CHARS], "is_final": is_final}
            # The shutdown may have caused the failure, so the attempt doesn't count.
            if activity.is_stopping:
                record["used"] -= 1
            record["status"] = "failed"
        record["ended"] = self._format_now()
        if claimed_run._task is not None:
            record["task"], record["task_id"] = claimed_run._task
        async with activity.timeout_on_shutdown():
            await self._record_attempt_result(leadership, record_key, record)
        return record

    async def _call_user_function(self, activity: StoppableActivity, run: Run) -> BaseException | None:
        """Call the user's function, and return its error, if any. Interruptions are raised instead."""

        async def on_overdue(reason: Exception) -> None:
            run._is_overdue = True
            logger.warning(
                "The schedule %r waits until its function returns, although %s", self._name, reason
            )

        error = await activity.run_user_function(
            partial(self._function, run), time_limit_s=self._time_limit_s, on_overdue=on_overdue
        )
        if isinstance(error, ActivityStopped | RunInterrupted):
            raise error
        return error

    async def _record_interruption(
        self,
        activity: StoppableActivity,
        leadership: AsyncLeadership,
        record_key: str,
        record: StoredRun,
    ) -> None:
        """Record an attempt as interrupted, and as not counting towards ``max_attempts``.

        If the write fails, the attempt still counts, as it does after a crash.
        """
        with suppress(RaftkvError, TimeoutError):
            timeout = (
                activity.timeout_on_shutdown()
                if activity.is_stopping
                else self._runtime.timeout(_RECORD_INTERRUPTION_TIMEOUT_S)
            )
            async with timeout:
                record |= {"status": "interrupted", "ended": self._format_now(), "used": record["used"] - 1}
                await self._record_attempt_result(leadership, record_key, record)

    async def _record_attempt_result(
        self, leadership: AsyncLeadership, record_key: str, record: StoredRun
    ) -> None:
        """Store the record of an attempt that has ended. Log an error if the schedule gives up on the run."""
        await self._write_as_leader(leadership, _build_json_put(record_key, record))
        was_retryable = self._is_retry_enabled and not record.get("manual")
        if was_retryable and record["status"] != "succeeded" and not self._should_retry_run(record):
            message = "The schedule %r gave up on the run due at %s after %d attempts"
            logger.error(message, self._name, record["due"], record.get("attempt", 1))

    async def _write_unless_controls_changed(
        self, leadership: AsyncLeadership, *operations: Operation
    ) -> int:
        """Like ``_write_as_leader``, but raise ``ControlsChanged`` instead of ignoring a new control."""
        try:
            return await self._write_as_leader(leadership, *operations, when=self._controls.unchanged())
        except LockLost:
            await self._controls.check_unchanged()
            raise

    async def _write_as_leader(
        self, leadership: AsyncLeadership, *operations: Operation, when: tuple[Compare, ...] = ()
    ) -> int:
        """Commit ``operations``, and return the revision.

        Raises ``LockLost`` if the leadership was lost, the stored state has changed, or ``when`` is false.
        """
        # Checking the leadership isn't enough: this write may be retried on a cluster that was restored from
        # a backup in which this process is the leader. Overwriting the state there would hide the restore
        # from ``_take_over_schedule``.
        state_guard = ModRevision(self._state_key) == self._state_revision
        result = await self._client.commit(Txn(when=(leadership.held(), state_guard, *when), then=operations))
        if not result.succeeded:
            raise LockLost(f"another process has taken over the schedule {self._name!r}, or it was restored")
        if any(isinstance(operation, Put) and operation.key == self._state_key for operation in operations):
            self._state_revision = result.revision
        return result.revision

    def _format_now(self) -> str:
        return self._cron.to_local_time(self._clock.now()).isoformat()

    @property
    def _state_key(self) -> str:
        return self._prefix + STATE_KEY

    @property
    def _trigger_key(self) -> str:
        return self._prefix + TRIGGERED_KEY

    def _latest_record_key(self, state: ScheduleState) -> str:
        return self._build_record_key(state["runs"])

    def _build_prune_operations(self, state: ScheduleState) -> list[Delete]:
        """Return the deletions that leave at most ``RETAINED_RUNS`` records after one was added."""
        number = state["runs"] - RETAINED_RUNS
        return [Delete(self._build_record_key(number))] if number > 0 else []

    def _build_record_key(self, number: int) -> str:
        return self._prefix + build_run_key(number)


def _mark_outcome_unknown(record: StoredRun) -> StoredRun:
    return record | {"status": "interrupted", "error": _UNKNOWN_OUTCOME_MESSAGE, "is_final": True}


def _build_json_put(key: str, document: ScheduleState | StoredRun) -> Put:
    return Put(key, json.dumps(document), "application/json")
