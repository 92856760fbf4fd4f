"""Mutants of joined calls, for ``table.py``. Runs with shared clients notice them."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import patch

from raftkv.api.rest.calls import JoinedCalls
from raftkv.client.http import joined_calls
from raftkv.client.http.caller import Caller
from raftkv.client.requests import Reply, Request
from raftkv.kv.commands import results
from raftkv.kv.idempotency.numbers import parse_numbered_key
from raftkv.kv.machine import machine
from raftkv.kv.store.slices import Sliced
from tools.mutants.mutant import Mutant, Patch
from tools.shared_client.run import play

# -- each write is applied once, and keeps its results -------------------------------------------------------


def _keys_left_out() -> Patch:
    original = joined_calls._call_of
    return joined_calls, "_call_of", lambda request: original(request._replace(key=None))


def _room_for_results_shared() -> tuple[Patch, ...]:
    """The calls of a request share the room for their results, as the operations of a batch do."""
    submit, execute_once = JoinedCalls._submit, vars(machine)["execute_once"]
    sharers: dict[object, int] = {}  # by idempotency key

    def note_and_submit(self: JoinedCalls, at: int, command: Any) -> None:
        sharers[parse_numbered_key(self._calls[at].idempotency_key or "")] = len(self._calls)
        submit(self, at, command)

    def execute_with_less_room(state: Any, key: Any, *arguments: Any) -> Sliced[Any]:
        with patch.object(results, "MAX_KEPT_BYTES", results.MAX_KEPT_BYTES // sharers.get(key, 1)):
            return (yield from execute_once(state, key, *arguments))

    return (JoinedCalls, "_submit", note_and_submit), (machine, "execute_once", execute_with_less_room)


# -- no read is answered from a request that is older than it ------------------------------------------------


def _reads_join_late() -> Patch:
    """A read takes the answer of an equal one that is in flight."""
    original = Caller._call
    in_flight: dict[tuple[Caller, str], asyncio.Future[Reply | None]] = {}

    async def call(self: Caller, request: Request, timeout_s: float, retry_s: float) -> Reply:
        if request.is_write or not request.may_join:
            return await original(self, request, timeout_s, retry_s)
        name, reply = (self, request.path), None
        if name in in_flight:
            return await asyncio.shield(in_flight[name]) or await original(self, request, timeout_s, retry_s)
        in_flight[name] = asyncio.get_running_loop().create_future()
        try:
            reply = await original(self, request, timeout_s, retry_s)
            return reply
        finally:
            in_flight.pop(name).set_result(reply)

    return Caller, "_call", call


ALL = (
    Mutant("joined writes have no idempotency keys", (_keys_left_out(),), scenario=play),
    Mutant("joined writes share the room for their results", _room_for_results_shared(), scenario=play),
    Mutant("joined reads share a request that has left", (_reads_join_late(),), scenario=play),
)
