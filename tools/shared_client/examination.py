"""What an open WebSocket must do when there are no faults, so that no call has an excuse."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftkv.client.async_client import AsyncClient
from raftkv.consensus.types import InvariantViolation
from raftkv.errors import Unauthenticated

# Without faults, a call takes less than this.
_PROMPT_S = 0.2

# By this time, a wait for a lock has sent its long request.
_WAITING_S = 0.5

# All groups have learned of a change of the accounts after this time.
_SPREAD_S = 2.0
_TTL_S = 60


async def _open_socket(client: AsyncClient, key: str | bytes) -> None:
    """Makes enough calls that the client opens a socket, if it can."""
    for _ in range(3):
        await client.get(key)
        await asyncio.sleep(0.02)


async def check_waits(
    client: AsyncClient, lock: str, calls_at_nodes: Callable[[], int], *, uses_socket: bool
) -> None:
    """Checks that a call which waits holds up no other, and that the node ends it when it is cancelled.

    ``calls_at_nodes`` returns how many calls of all sockets are in progress. No other call may be made.
    """
    holder, waiter = [(await client.grant(_TTL_S, key=lock)).lease for _ in range(2)]
    await client.locks.acquire(lock, holder)
    await _open_socket(client, lock)
    waiting = asyncio.create_task(client.locks.acquire(lock, waiter))
    await asyncio.sleep(_WAITING_S)
    reading = asyncio.create_task(client.get(lock))
    await asyncio.sleep(_PROMPT_S)
    if waiting.done():
        raise InvariantViolation(f"a wait for a lock that is held ends with {waiting.result()}")
    if not reading.done():
        raise InvariantViolation("a wait for a lock holds up a read")
    if (calls := calls_at_nodes()) != uses_socket:
        raise InvariantViolation(f"{calls} calls are in progress on sockets, not {uses_socket:d}")
    reading.result()
    waiting.cancel()
    await asyncio.sleep(_PROMPT_S)
    if calls := calls_at_nodes():
        raise InvariantViolation(f"the nodes still work on {calls} calls, although none has a caller")


async def check_revocation(
    admin: AsyncClient, user: AsyncClient, token_id: str, key: bytes, *, is_sharded: bool
) -> None:
    """Deletes the token of ``user`` while its socket is open, and checks that its next calls are refused."""
    await _open_socket(user, key)
    await admin.tokens.delete(token_id)
    if is_sharded:
        await asyncio.sleep(_SPREAD_S)
    for call in (user.get, user.delete):
        try:
            await call(key)
        except Unauthenticated:
            continue
        raise InvariantViolation(f"a deleted token is accepted for a {call.__name__}")
