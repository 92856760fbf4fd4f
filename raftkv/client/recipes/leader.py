"""Work that only the leader of an election does."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from typing import NoReturn

from raftkv.client.recipes.base import is_temporary, logger
from raftkv.client.recipes.locks import AsyncLeadership
from raftkv.client.runtime.interface import Runtime
from raftkv.errors import RaftkvError

_PAUSE_S = 1.0


async def lead(
    runtime: Runtime, leadership: AsyncLeadership, work: Callable[[AsyncLeadership], Awaitable[object]]
) -> NoReturn:
    """Campaign, do ``work``, resign, and begin again. Raises the errors that would recur."""
    while True:
        try:
            async with leadership:
                logger.info(
                    "This process has %s, with fencing token %d", leadership, leadership.fencing_token
                )
                await awaitable(work(leadership))
        except RaftkvError as error:
            if not is_temporary(error):
                raise
            logger.warning("Campaigning again for %s: %s", leadership, error)
        await runtime.sleep(_PAUSE_S)


def check_function(function: Callable[..., object], *parameters: str, is_blocking: bool) -> None:
    """Raises ``TypeError`` now, rather than when this process takes over, which may be months later."""
    expected = f"{'' if is_blocking else 'async '}def work({', '.join(parameters)})"
    if is_blocking and inspect.iscoroutinefunction(function):
        raise TypeError(f"Client needs a function like {expected}. For a coroutine function, use AsyncClient")
    try:
        inspect.signature(function).bind(*parameters)
    except TypeError as error:
        raise TypeError(f"expected a function like {expected}, got {function!r}: {error}") from None


def awaitable(result: Awaitable[object]) -> Awaitable[object]:
    """What the user's function has returned. Only that tells a blocking function from a wrapper."""
    if not inspect.isawaitable(result):
        raise TypeError("AsyncClient needs a function defined with async def. For a blocking one, use Client")
    return result
