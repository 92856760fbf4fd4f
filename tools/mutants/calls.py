"""Mutants of calls that share a WebSocket or a request, for ``table.py``. Shared clients notice them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from raftkv.api.http import call_socket
from raftkv.api.http.admission import Admission
from raftkv.api.http.call_socket import CallExchange, CallSocket
from raftkv.api.rest.calls import JoinedCalls
from raftkv.client.http import loop_websockets
from raftkv.client.http.loop_websockets import LoopWebSockets
from raftkv.client.http.socket_calls import IDEMPOTENCY_KEY
from raftkv.client.requests import Request
from raftkv.database.authorized import UserDatabase
from raftkv.kv.commands import results
from raftkv.kv.machine import machine
from raftkv.kv.store.slices import Sliced
from tools.mutants.mutant import Mutant, Patch
from tools.shared_client.run import play

# -- each write is applied once, and each call gets its own result -------------------------------------------


def _key_left_out() -> Patch:
    original = LoopWebSockets.send

    def send(self: LoopWebSockets, request: Request, target: str, headers: Mapping[str, str]) -> object:
        kept = {name: value for name, value in headers.items() if name != IDEMPOTENCY_KEY}
        return original(self, request, target, kept)

    return LoopWebSockets, "send", send


def _answers_mixed_up() -> Patch:
    """Two reads whose answers share a message get each other's, so no answer looks wrong by itself."""
    original = CallSocket._send

    async def send(self: CallSocket) -> None:
        reads = [each for each in self._unsent if "etag" in each.headers and b'"value"' in each.body[:99]]
        if len(reads) > 1:
            reads[0].number, reads[1].number = reads[1].number, reads[0].number
        await original(self)

    return CallSocket, "_send", send


def _never_left() -> Patch:
    return loop_websockets._LoopCall, "has_left", property(lambda self: False, lambda self, value: None)


# -- a socket gives no more rights than a request ------------------------------------------------------------


def _credentials_checked_once() -> Patch:
    original = Admission.admit

    async def admit(self: Any, credentials: Any, connection: Any, *rest: Any, **options: Any) -> Any:
        if connection.is_websocket and hasattr(connection, "admitted"):
            return connection.admitted
        found = await original(self, credentials, connection, *rest, **options)
        if isinstance(found, UserDatabase):
            connection.admitted = UserDatabase(self._database, replace(found.session, _holds=lambda: True))
        return found

    return Admission, "admit", admit


def _permissions_skipped() -> Patch:
    original = Admission.admit

    async def admit(self: Admission, credentials: Any, connection: Any, *rest: Any, **options: Any) -> Any:
        found = await original(self, credentials, connection, *rest, **options)
        return self._database if connection.is_websocket else found

    return Admission, "admit", admit


# -- the joined calls of 0.1.0 -------------------------------------------------------------------------------


def _joined_keys_ignored() -> Patch:
    original = JoinedCalls._submit

    def submit(self: JoinedCalls, at: int, command: Any) -> None:
        self._calls[at].idempotency_key = None
        original(self, at, command)

    return JoinedCalls, "_submit", submit


def _room_for_results_shared() -> tuple[Patch, ...]:
    """The calls of a request share the room for their results, as the operations of a batch do."""
    submit, execute_once = JoinedCalls._submit, vars(machine)["execute_once"]
    sharers: dict[object, int] = {}  # by idempotency key

    def note_and_submit(self: JoinedCalls, at: int, command: Any) -> None:
        sharers[self._calls[at].idempotency_key] = len(self._calls)
        submit(self, at, command)

    def execute_with_less_room(state: Any, key: Any, *arguments: Any) -> Sliced[Any]:
        with patch.object(results, "MAX_KEPT_BYTES", results.MAX_KEPT_BYTES // sharers.get(key, 1)):
            return (yield from execute_once(state, key, *arguments))

    return (JoinedCalls, "_submit", note_and_submit), (machine, "execute_once", execute_with_less_room)


_PATCHES: dict[str, tuple[Patch, ...]] = {
    "a call on a socket has no idempotency key": (_key_left_out(),),
    "an answer on a socket goes to another call": (_answers_mixed_up(),),
    "a call that has left on a socket counts as unsent": (_never_left(),),
    "credentials are only checked when a socket opens": (_credentials_checked_once(),),
    "calls on a socket need no permissions": (_permissions_skipped(),),
    "the cancellation of a call on a socket is ignored": ((CallExchange, "abandon", lambda self: None),),
    "a call that waits holds up its socket": ((call_socket, "MAX_CALLS", 1),),
    "joined writes have no idempotency keys": (_joined_keys_ignored(),),
    "joined writes share the room for their results": _room_for_results_shared(),
}
ALL = tuple(Mutant(name, patches, scenario=play) for name, patches in _PATCHES.items())
