"""Linearizable ``Range`` calls that arrive in one pass of the event loop share a barrier and a task.

Estimated from a profile, a task and a barrier for each call would take a fifth of its time (decision 71).

Rules:

- A group is closed before its barrier is requested, so no call is answered after an older barrier.
- After the barrier, each call runs like any other, with all of its checks. No decision is kept for it.
- A call only waits here if nothing would reject it at once, or answer it without a quorum.
- No call waits for another. If one has to wait, it keeps the task, and the rest get their own.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from raftkv.etcd.api.calls import CallContext, EtcdCall

# The node's limit of waiting requests counts a group as one. So further calls wait by themselves.
MAX_GROUPED = 512
# Without a leader for so long, calls wait by themselves, and each is checked first.
_MAX_STALENESS_MS = 500

_ReadGroup = OrderedDict[EtcdCall, None]


class ReadGroups:
    """The groups of calls on one node. ``run`` runs a call until it is finished, and raises no error."""

    def __init__(self, context: CallContext, run: Callable[[EtcdCall], Coroutine[Any, Any, None]]) -> None:
        self._context = context
        self._run = run
        self._loop = asyncio.get_running_loop()
        self._open: _ReadGroup = OrderedDict()
        self._closed: dict[asyncio.Future[None], _ReadGroup] = {}

    def add(self, call: EtcdCall) -> None:
        """Run a ``Range`` call whose headers have arrived."""
        if not self._open:
            self._loop.create_task(self._run_group())
        self._open[call] = None

    def maybe_separate(self, call: EtcdCall) -> bool:
        """If ``call`` waits for the barrier of a group, give it a task of its own, which can be cancelled."""
        for group in self._closed.values():
            if call in group:
                del group[call]
                self._loop.create_task(self._run(call))
                return True
        return False

    async def _run_group(self) -> None:
        arrived, self._open = self._open, OrderedDict()
        group: _ReadGroup = OrderedDict()
        room = self._room()
        for call in arrived:
            if len(group) < room and _needs_barrier(call):
                group[call] = None
            else:
                self._loop.create_task(self._run(call))
        if not group:
            return
        try:
            barrier = asyncio.ensure_future(self._context.service.barrier(next(iter(group)).deadline))
        except Exception:
            # Each call gets this error from a barrier of its own.
            self._separate_all(group)
            return

        # Each call gets the barrier's error when its handler awaits it.
        self._closed[barrier] = group
        with suppress(Exception):
            await barrier
        del self._closed[barrier]
        for call in group:
            call.barrier = barrier

        # The group is empty by the next pass, unless a call has waited or has cancelled this task.
        self._loop.call_soon(self._separate_all, group)
        task = asyncio.current_task(self._loop)
        assert task is not None
        while group and not task.cancelling():
            await self._run(group.popitem(last=False)[0])

    def _room(self) -> int:
        """How many more calls may wait in a group now."""
        database = self._context.database
        staleness_ms = self._context.service.staleness_ms()
        if staleness_ms is None or staleness_ms > _MAX_STALENESS_MS or not database.accounts.is_open:
            return 0
        if database.sharding.shards is not None or not database.etcd.is_ready():
            return 0
        return MAX_GROUPED - sum(map(len, self._closed.values()))

    def _separate_all(self, group: _ReadGroup) -> None:
        for call in group:
            self._loop.create_task(self._run(call))
        group.clear()


def _needs_barrier(call: EtcdCall) -> bool:
    """Whether the request has arrived, is valid, and is linearizable."""
    if call.failure is not None or call.is_compressed or call.connection.lacks_certificate:
        return False
    if not call.requests or len(call.requests[0]) > call.context.max_stream_message_bytes:
        return False
    try:
        request = call.peek()
    except ValueError:
        return False
    return bool(request.key) and not request.serializable
