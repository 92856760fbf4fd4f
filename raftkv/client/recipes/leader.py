"""Runs work only while this process leads an election, and campaigns again whenever the work ends.

The module also has the checks that validate user-supplied callbacks.
"""

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any, NoReturn

from raftkv.base.durations import Duration
from raftkv.base.signal_waits import InterruptibleEvent
from raftkv.client.locks.lock import AsyncLeadership
from raftkv.client.recipes.base import logger
from raftkv.client.recipes.lifecycle import (
    ActivityStopped,
    ClientLifecycle,
    StoppableActivity,
    parse_time_limit_s,
)
from raftkv.client.retry_state import RetryState, compute_backoff_s
from raftkv.client.runtime.interface import Runtime
from raftkv.errors import RaftkvError

# Wraps the user's function for one period of leadership. It returns that function's exception instead of
# raising it, so that the exception isn't mistaken for a failure of the campaign.
LeaderWork = Callable[[AsyncLeadership, RetryState], Awaitable[BaseException | None]]

_MIN_CAMPAIGN_DELAY_S = 1.0
_INITIAL_FAILURE_BACKOFF_S = 2 * _MIN_CAMPAIGN_DELAY_S

# Work that has run for this long resets the failure count, and with it the backoff.
_HEALTHY_AFTER_S = 60.0


async def campaign_until_stopped(
    runtime: Runtime,
    activity: StoppableActivity,
    leadership: AsyncLeadership,
    work: LeaderWork,
) -> NoReturn:
    """Repeatedly campaign, run ``work`` as the leader, and resign.

    ``work`` must call ``RetryState.record_success`` once it has started. Until the first recorded success,
    only transient cluster errors are retried. After that, all but permanent errors are.

    Raises any cluster error that isn't retried, or ``ActivityStopped`` when the client's graceful shutdown
    stops the campaign through ``activity``.
    """
    with leadership._executor.new_retry_state(str(leadership)) as retry_state:
        # Retry even before the first success, because this process may start before its cluster.
        retry_state.retries_transient_errors_at_startup = True
        leadership._campaign_retry_state = retry_state
        await _run_campaign_loop(runtime, activity, leadership, work, retry_state)


async def _run_campaign_loop(
    runtime: Runtime,
    activity: StoppableActivity,
    leadership: AsyncLeadership,
    work: LeaderWork,
    retry_state: RetryState,
) -> NoReturn:
    failure_count = 0
    while True:
        try:
            async with AsyncExitStack() as exit_stack:
                # Entering ``leadership`` waits until this process is elected. Leaving the block resigns.
                await activity.wait_unless_stopped(partial(exit_stack.enter_async_context, leadership))
                logger.info("Acquired %s, with fencing token %d", leadership, leadership.fencing_token)
                started_at_s = runtime.time()
                failure = await work(leadership, retry_state)
                work_duration_s = runtime.time() - started_at_s
                if isinstance(failure, ActivityStopped):
                    raise failure
                if failure is None or work_duration_s > _HEALTHY_AFTER_S:
                    failure_count = 0
                delay_s = _MIN_CAMPAIGN_DELAY_S
                if failure is not None:
                    failure_count += 1
                    delay_s = compute_backoff_s(failure_count, initial_s=_INITIAL_FAILURE_BACKOFF_S)
                    logger.error("The work for %s has failed: %r", leadership, failure, exc_info=failure)
        except RaftkvError as error:
            if activity.is_stopping:
                # The sleep below raises ``ActivityStopped``.
                delay_s = 0.0
            else:
                delay_s = max(_MIN_CAMPAIGN_DELAY_S, retry_state.next_delay_or_raise(error))
        await activity.sleep(delay_s)


async def run_as_leader(
    lifecycle: ClientLifecycle,
    leadership: AsyncLeadership,
    function: Callable[[AsyncLeadership, Any], Awaitable[object]],
    *,
    grace: Duration | None,
    time_limit: Duration | None,
) -> None:
    """Call ``function`` whenever this process is the leader, until a graceful shutdown.

    The function receives the leadership, and an event that is set when the function should return. After
    ``time_limit``, or ``grace`` after a shutdown began, a coroutine is cancelled. A blocking function can
    only be signaled through the event.
    """
    runtime = lifecycle.runtime
    time_limit_s = parse_time_limit_s(time_limit)

    async def call_function_once(
        activity: StoppableActivity, leadership: AsyncLeadership, retry_state: RetryState
    ) -> BaseException | None:
        retry_state.record_success()
        stop_event = InterruptibleEvent() if runtime.has_threads else runtime.create_event()

        async def signal_on_leadership_loss_or_shutdown() -> None:
            with suppress(ActivityStopped):
                await activity.wait_unless_stopped(leadership.wait_lost)
            stop_event.set()

        async def on_overdue(reason: Exception) -> None:
            stop_event.set()
            logger.warning(
                "This process keeps %s until its function returns, although %s", leadership, reason
            )

        signal_task = runtime.spawn(signal_on_leadership_loss_or_shutdown())
        try:
            return await activity.run_user_function(
                partial(function, leadership, stop_event), time_limit_s=time_limit_s, on_overdue=on_overdue
            )
        finally:
            runtime.cancel(signal_task)

    with lifecycle.track_activity(grace) as activity:
        await campaign_until_stopped(runtime, activity, leadership, partial(call_function_once, activity))
