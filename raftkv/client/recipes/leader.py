"""Work that only the leader of an election does."""

from __future__ import annotations

import inspect
import threading
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any, NoReturn

from raftkv.base.durations import Duration
from raftkv.base.signatures import get_signature
from raftkv.client.recipes.base import logger
from raftkv.client.recipes.lifecycle import (
    ActivityStopped,
    ClientLifecycle,
    StoppableActivity,
    parse_time_limit,
)
from raftkv.client.recipes.locks import AsyncLeadership
from raftkv.client.retry_state import RetryState, compute_backoff_s
from raftkv.client.runtime.interface import Runtime
from raftkv.errors import RaftkvError

LeaderWork = Callable[[AsyncLeadership, RetryState], Awaitable[BaseException | None]]

_RETRY_DELAY_S = 1.0

# After a function has run for this long, its earlier failures no longer count.
_HEALTHY_AFTER_S = 60.0


async def run_campaign(
    runtime: Runtime,
    activity: StoppableActivity,
    leadership: AsyncLeadership,
    work: LeaderWork,
) -> NoReturn:
    """Campaign, do ``work``, resign, and begin again. ``work`` returns the error of the user's function.

    ``work`` must tell its ``RetryState`` when it has succeeded to begin. Raises ``ActivityStopped``, and the cluster's
    errors that aren't outlasted.
    """
    with leadership._executor.new_retry_state(str(leadership)) as setbacks:
        setbacks.retries_at_startup, leadership._campaign_retry_state = True, setbacks
        try:
            await _run_campaign_loop(runtime, activity, leadership, work, setbacks)
        except RaftkvError as error:
            # The error of a background task is only seen when that is awaited.
            if not runtime.has_threads:
                logger.error("The campaign for %s has ended: %s", leadership, error)
            raise


async def _run_campaign_loop(
    runtime: Runtime,
    activity: StoppableActivity,
    leadership: AsyncLeadership,
    work: LeaderWork,
    setbacks: RetryState,
) -> NoReturn:
    failures = 0
    while True:
        try:
            async with AsyncExitStack() as leading:
                await activity.wait_unless_stopped(partial(leading.enter_async_context, leadership))
                logger.info(
                    "This process has %s, with fencing token %d", leadership, leadership.fencing_token
                )
                began_s = runtime.time()
                failure = await work(leadership, setbacks)
                if runtime.time() - began_s > _HEALTHY_AFTER_S or failure is None:
                    failures = 0
                pause_s = _RETRY_DELAY_S
                if isinstance(failure, ActivityStopped):
                    raise failure
                if failure is not None:
                    failures += 1
                    pause_s = compute_backoff_s(failures, 2 * _RETRY_DELAY_S)
                    logger.error("The work for %s has failed: %r", leadership, failure, exc_info=failure)
        except RaftkvError as error:
            pause_s = 0.0 if activity.is_stopping else max(_RETRY_DELAY_S, setbacks.backoff_or_raise(error))
        await activity.sleep(pause_s)


async def run_as_leader(
    life: ClientLifecycle,
    leadership: AsyncLeadership,
    function: Callable[[AsyncLeadership, Any], Awaitable[object]],
    *,
    grace: Duration | None,
    time_limit: Duration | None,
) -> None:
    """Calls ``function`` whenever this process is the leader, until an orderly stop.

    The function also gets an event, which is set when it should return.
    """
    runtime = life.runtime
    time_limit_s = parse_time_limit(time_limit)

    async def work(leadership: AsyncLeadership, setbacks: RetryState) -> BaseException | None:
        setbacks.record_success()
        stop = threading.Event() if runtime.has_threads else runtime.create_event()

        async def until_over() -> None:
            with suppress(ActivityStopped):
                await activity.wait_unless_stopped(leadership.wait_lost)
            stop.set()

        async def on_overdue(reason: Exception) -> None:
            stop.set()
            logger.warning(
                "This process keeps %s until its function returns, although %s", leadership, reason
            )

        telling = runtime.spawn(until_over())
        try:
            return await activity.run_user_function(
                partial(function, leadership, stop), time_limit_s=time_limit_s, on_overdue=on_overdue
            )
        finally:
            runtime.cancel(telling)

    with life.track_activity(grace) as activity:
        await run_campaign(runtime, activity, leadership, work)


def check_not_coroutine(result: object) -> None:
    """Raises ``TypeError`` if a blocking function has returned a coroutine, so its work isn't done."""
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError("the function has returned a coroutine, which Client can't run: use AsyncClient")


def accepts_arguments(function: Callable[..., object], count: int) -> bool:
    """Whether ``function`` can be called with ``count`` arguments."""
    try:
        get_signature(function).bind(*range(count))
    except TypeError:
        return False
    return True


def check_callback_signature(function: Callable[..., object], *parameters: str, is_blocking: bool) -> None:
    """Raises ``TypeError`` unless ``function`` can be called with ``parameters``.

    Without this check, a mistake would only show when this process takes over, which may be months later.
    """
    expected = f"{'' if is_blocking else 'async '}def work({', '.join(parameters)})"
    if is_blocking and inspect.iscoroutinefunction(function):
        raise TypeError(f"Client needs a function like {expected}. For a coroutine function, use AsyncClient")
    try:
        get_signature(function).bind(*parameters)
    except TypeError as error:
        raise TypeError(f"expected a function like {expected}, got {function!r}: {error}") from None
