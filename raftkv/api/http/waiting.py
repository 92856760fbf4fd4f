"""Requests that wait, such as long polls: when they stop waiting, and how a retry resumes them."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractContextManager
from typing import Any

from raftkv.api.http.parameters import CONSISTENCY
from raftkv.api.http.request import Request
from raftkv.api.http.signature import SINCE_PARAM_NAME, WAIT_PARAM_NAME
from raftkv.database import UnprivilegedNode
from raftkv.errors import NoQuorum, Outcome, ShardMoved


def count_as_waiting(request: Request) -> AbstractContextManager[None]:
    """Count the request's connection as waiting during a block. Entering raises ``TooManyRequests``."""
    is_write = request.exchange.method not in ("GET", "HEAD")
    return request.context.waiting_connections.track_request(request.exchange.connection, is_write=is_write)


async def run_wait[T](request: Request, wait: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Run the part of a request that waits until ``wait_deadline`` for something to happen on this node.

    ``wait`` is cancelled if the client disconnects. It is also cancelled if this node is cut off, because
    nothing would ever happen here. That raises ``NoQuorum``, unless the client accepts stale reads.
    Raises ``TooManyRequests`` if too many requests are waiting.
    """
    if request.wait_deadline is None:
        return await run_while_connected(request, wait())
    with count_as_waiting(request):
        if request.param_values.get(CONSISTENCY.name) == "stale":
            return await run_while_connected(request, wait())
        return await run_while_connected(request, _wait_while_up_to_date(request, wait))


async def _wait_while_up_to_date[T](request: Request, wait: Callable[[], Awaitable[T]]) -> T:
    loop = asyncio.get_running_loop()
    node_interface = request.database.node_interface
    max_staleness_s = request.limits.max_watch_staleness_ms / 1000
    timeout = asyncio.timeout(None)
    timer: asyncio.TimerHandle

    def check_staleness() -> None:
        nonlocal timer
        staleness_ms = node_interface.staleness_ms()
        if staleness_ms is None or staleness_ms / 1000 >= max_staleness_s:
            timeout.reschedule(loop.time())
        else:
            timer = loop.call_later(max_staleness_s - staleness_ms / 1000, check_staleness)

    timer = loop.call_later(max_staleness_s, check_staleness)
    try:
        async with timeout:
            return await wait()
    except TimeoutError:
        if not timeout.expired():
            raise
        is_read = request.exchange.method in ("GET", "HEAD")
        raise NoQuorum(
            f"{describe_staleness(node_interface)}, so it has stopped waiting: try another node",
            retry_after_ms=1000,
            outcome=Outcome.NOT_APPLIED if is_read else Outcome.UNKNOWN,
        ) from None
    finally:
        timer.cancel()


def restart_timeout_after_wait(request: Request) -> None:
    """Set a new ``deadline`` for the rest of the request, because waiting doesn't count towards it."""
    request.deadline = min(request.response_deadline, asyncio.get_running_loop().time() + request.timeout_s)


async def run_while_connected[T](request: Request, coroutine: Coroutine[Any, Any, T]) -> T:
    """Await ``coroutine``, and cancel it if the client cancels its call or disconnects."""
    task = asyncio.ensure_future(coroutine)
    request.exchange.cancel_task_on_disconnect(task)
    try:
        return await task
    except asyncio.CancelledError:
        task.cancel()
        raise


def waits_for_next_change(request: Request) -> bool:
    """Return whether this is a long poll without ``since``. Its retry would miss earlier changes."""
    return request.wait_deadline is not None and request.param_values.get(SINCE_PARAM_NAME, 0) is None


def update_long_poll_for_retry(request: Request, error: ShardMoved) -> None:
    """Prepare a retry after a shard move, so that a waiting request resumes where it left off."""
    if request.wait_deadline is None:
        return
    # Wait for the remaining time, but at least 1 ms, because 0 means that the request doesn't wait.
    remaining_wait_s = max(0.001, request.wait_deadline - asyncio.get_running_loop().time())
    request.param_values[WAIT_PARAM_NAME] = remaining_wait_s * 1000
    request.deadline = request.response_deadline - remaining_wait_s
    # An interrupted long poll reports its ``since`` revision in the error. Keep that revision, so that
    # the retry misses no change.
    if isinstance(since := error.extra.pop(SINCE_PARAM_NAME, None), int):
        request.override_param(request.signature.query_params[SINCE_PARAM_NAME], since)


def skip_long_poll_on_retry(request: Request) -> None:
    """Turn any retry of a long poll into a plain read, because the awaited change has happened."""
    if request.wait_deadline is not None:
        request.wait_deadline = None
        request.deadline = asyncio.get_running_loop().time() + request.timeout_s
        for name in (WAIT_PARAM_NAME, SINCE_PARAM_NAME):
            request.override_param(request.signature.query_params[name], None)


def describe_staleness(node_interface: UnprivilegedNode) -> str:
    """Return why a node isn't up to date."""
    if node_interface.leader is None:
        return "this node has no connection to a leader"
    return "this node is behind the others"
