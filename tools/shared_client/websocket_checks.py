"""Checks of an open WebSocket. They run without faults, so any failed or slow call is a bug."""

import asyncio
from collections.abc import Callable

from raftkv.client.async_client import AsyncClient
from raftkv.consensus.types import InvariantViolation
from raftkv.errors import Unauthenticated

# Upper bound on a call's latency without faults.
_MAX_LATENCY_S = 0.2

# Time for a lock waiter to send its long poll.
_LONG_POLL_START_S = 0.5

# Time for an account change to reach all groups.
_PROPAGATION_S = 2.0
_TTL_S = 60


async def _open_socket(client: AsyncClient, key: str | bytes) -> None:
    """Make enough calls that the client opens a WebSocket, if it can."""
    for _ in range(3):
        await client.get(key)
        await asyncio.sleep(0.02)


async def check_lock_wait(
    client: AsyncClient, lock: str, calls_at_nodes: Callable[[], int], *, uses_socket: bool
) -> None:
    """Check that a lock wait blocks no other call, and that cancelling it also aborts it on the node.

    ``calls_at_nodes`` returns the number of in-flight calls on all sockets. No other call may run
    concurrently.
    """
    holder, waiter = [(await client.grant(_TTL_S, key=lock)).lease for _ in range(2)]
    await client.locks.acquire(lock, holder)
    await _open_socket(client, lock)
    # Unlock POST on the socket.
    await client.keep_alive(waiter)
    acquire_task = asyncio.create_task(client.locks.acquire(lock, waiter))
    await asyncio.sleep(_LONG_POLL_START_S)
    read_task = asyncio.create_task(client.get(lock))
    await asyncio.sleep(_MAX_LATENCY_S)
    if acquire_task.done():
        raise InvariantViolation(f"a wait for a lock that is held ends with {acquire_task.result()}")
    if not read_task.done():
        raise InvariantViolation("a wait for a lock holds up a read")
    if (calls := calls_at_nodes()) != uses_socket:
        raise InvariantViolation(f"{calls} calls are in progress on sockets, not {uses_socket:d}")
    read_task.result()
    acquire_task.cancel()
    await asyncio.sleep(_MAX_LATENCY_S)
    if calls := calls_at_nodes():
        raise InvariantViolation(f"the nodes still work on {calls} calls, although none has a caller")


async def check_revocation(
    admin: AsyncClient, user: AsyncClient, token_id: str, key: bytes, *, is_sharded: bool
) -> None:
    """Delete the token of ``user`` while its socket is open, and check that its next calls are rejected."""
    await _open_socket(user, key)
    # Unlock DELETE on the socket.
    await user.revoke((await user.grant(_TTL_S, key=key)).lease)
    await admin.tokens.delete(token_id)
    if is_sharded:
        await asyncio.sleep(_PROPAGATION_S)
    for call in (user.get, user.delete):
        try:
            await call(key)
        except Unauthenticated:
            continue
        raise InvariantViolation(f"a deleted token is accepted for a {call.__name__}")
