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

from raftkv.etcd.api.calls import EtcdCall, ServerContext

# The node's limit of waiting requests counts a group as one. So further calls wait by themselves.
MAX_BATCHED_READS = 512
# Without a leader for so long, calls wait by themselves, and each is checked first.
_MAX_STALENESS_MS = 500

_ReadBatch = OrderedDict[EtcdCall, None]


class ReadBatcher:
    """The groups of calls on one node. ``run`` runs a call until it is finished, and raises no error."""

    def __init__(self, context: ServerContext, run: Callable[[EtcdCall], Coroutine[Any, Any, None]]) -> None:
        self._context = context
        self._run_call = run
        self._loop = asyncio.get_running_loop()
        self._open_batch: _ReadBatch = OrderedDict()
        self._closed_batches: dict[asyncio.Future[None], _ReadBatch] = {}

    def add(self, call: EtcdCall) -> None:
        """Run a ``Range`` call whose headers have arrived."""
        if not self._open_batch:
            self._loop.create_task(self._run_batch())
        self._open_batch[call] = None

    def try_detach_call(self, call: EtcdCall) -> bool:
        """If ``call`` waits for the barrier of a group, give it a task of its own, which can be cancelled."""
        for group in self._closed_batches.values():
            if call in group:
                del group[call]
                self._loop.create_task(self._run_call(call))
                return True
        return False

    async def _run_batch(self) -> None:
        arrived, self._open_batch = self._open_batch, OrderedDict()
        group: _ReadBatch = OrderedDict()
        room = self._remaining_capacity()
        for call in arrived:
            if len(group) < room and _needs_barrier(call):
                group[call] = None
            else:
                self._loop.create_task(self._run_call(call))
        if not group:
            return
        try:
            barrier = asyncio.ensure_future(self._context.service.read_barrier(next(iter(group)).deadline))
        except Exception:
            # Each call gets this error from a barrier of its own.
            self._detach_all_calls(group)
            return

        # Each call gets the barrier's error when its handler awaits it.
        self._closed_batches[barrier] = group
        with suppress(Exception):
            await barrier
        del self._closed_batches[barrier]
        for call in group:
            call.barrier = barrier

        # The group is empty by the next pass, unless a call has waited or has cancelled this task.
        self._loop.call_soon(self._detach_all_calls, group)
        task = asyncio.current_task(self._loop)
        assert task is not None
        while group and not task.cancelling():
            await self._run_call(group.popitem(last=False)[0])

    def _remaining_capacity(self) -> int:
        """How many more calls may wait in a group now."""
        database = self._context.database
        staleness_ms = self._context.service.staleness_ms()
        if staleness_ms is None or staleness_ms > _MAX_STALENESS_MS or not database.accounts.allows_anonymous:
            return 0
        if database.sharding.shards is not None or not database.etcd.is_ready():
            return 0
        return MAX_BATCHED_READS - sum(map(len, self._closed_batches.values()))

    def _detach_all_calls(self, group: _ReadBatch) -> None:
        for call in group:
            self._loop.create_task(self._run_call(call))
        group.clear()


def _needs_barrier(call: EtcdCall) -> bool:
    """Whether the request has arrived, is valid, and is linearizable."""
    if call.failure is not None or call.is_compressed or call.connection.lacks_certificate:
        return False
    if not call.requests or len(call.requests[0]) > call.context.max_stream_message_bytes:
        return False
    try:
        request = call.peek_request()
    except ValueError:
        return False
    return bool(request.key) and not request.serializable
