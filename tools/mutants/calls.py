"""Mutants of WebSocket call multiplexing, for ``table.py``. The shared-client scenario detects them."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from raftkv.api.admission import AdmissionController
from raftkv.api.http import call_socket
from raftkv.api.http.call_socket import WebSocketCallExchange, WebSocketCallHandler
from raftkv.client.http.websocket import loop_websockets
from raftkv.client.http.websocket.dispatcher import (
    IDEMPOTENCY_KEY_HEADER,
    WAIT_RESOLUTION_S,
    RestFallbackRequired,
)
from raftkv.client.http.websocket.loop_websockets import AsyncWebSocketPool
from raftkv.client.requests import Request
from raftkv.database.authorized import AuthorizedDatabase
from raftkv.protocol.socket_messages import CallRequest
from tools.mutants.mutant import Mutant, Patch
from tools.shared_client.run import play

# -- each write is applied once, and each call gets its own result -------------------------------------------


def _omit_idempotency_key() -> Patch:
    original = AsyncWebSocketPool.send

    def send(self: AsyncWebSocketPool, request: Request, target: str, headers: Mapping[str, str]) -> object:
        other_headers = {name: value for name, value in headers.items() if name != IDEMPOTENCY_KEY_HEADER}
        return original(self, request, target, other_headers)

    return AsyncWebSocketPool, "send", send


def _swap_responses() -> Patch:
    """Swap two read responses in the same message, so that each looks valid in isolation."""
    original = WebSocketCallHandler._flush_responses

    async def send(self: WebSocketCallHandler) -> None:
        reads = [
            response
            for response in self._unsent_responses
            if "etag" in response.headers and b"value" in response.body[:99]
        ]
        if len(reads) > 1:
            reads[0].number, reads[1].number = reads[1].number, reads[0].number
        await original(self)

    return WebSocketCallHandler, "_flush_responses", send


def _report_calls_as_unsent() -> Patch:
    return (
        loop_websockets._AsyncWebSocketCall,
        "was_sent",
        property(lambda self: False, lambda self, value: None),
    )


# -- a WebSocket call has no more permissions than a REST request --------------------------------------------


def _check_credentials_once() -> Patch:
    original = AdmissionController.admit

    async def admit(self: Any, credentials: Any, connection: Any, *rest: Any, **options: Any) -> Any:
        if connection.is_websocket and hasattr(connection, "record_and_check_identity"):
            return connection.record_and_check_identity
        database = await original(self, credentials, connection, *rest, **options)
        if isinstance(database, AuthorizedDatabase):
            connection.record_and_check_identity = AuthorizedDatabase(
                self._database, replace(database.session, _are_credentials_valid=lambda: True)
            )
        return database

    return AdmissionController, "admit", admit


def _skip_permission_checks() -> Patch:
    original = AdmissionController.admit

    async def admit(
        self: AdmissionController, credentials: Any, connection: Any, *rest: Any, **options: Any
    ) -> Any:
        database = await original(self, credentials, connection, *rest, **options)
        return self._database if connection.is_websocket else database

    return AdmissionController, "admit", admit


def _disable_rest_fallback() -> Patch:
    """Make a call wait for capacity on a full socket instead of falling back to REST."""
    original = loop_websockets._AsyncWebSocket.enqueue_call

    def enqueue_call(self: Any, request: Request, target: str, headers: Mapping[str, str]) -> object:
        waiting = loop_websockets._AsyncWebSocketCall(
            self, CallRequest(0, "GET", target, {}, b""), is_long_poll=request.is_long_poll
        )

        def check() -> None:
            if waiting.result is None:
                is_full = self.transport is not None and self._inflight_count >= self._protocol.max_calls
                if not is_full:
                    waiting.set_result(RestFallbackRequired())
                self.loop.call_later(WAIT_RESOLUTION_S, check)

        if (sent := original(self, request, target, headers)) is not None:
            return sent
        self.loop.call_later(WAIT_RESOLUTION_S, check)
        return waiting

    return loop_websockets._AsyncWebSocket, "enqueue_call", enqueue_call


_PATCHES: dict[str, tuple[Patch, ...]] = {
    "WebSocket call has no idempotency key": (_omit_idempotency_key(),),
    "WebSocket response sent to the wrong call": (_swap_responses(),),
    "sent WebSocket call treated as unsent": (_report_calls_as_unsent(),),
    "WebSocket credentials checked only on connect": (_check_credentials_once(),),
    "WebSocket calls skip authorization": (_skip_permission_checks(),),
    "WebSocket call cancellation ignored": ((WebSocketCallExchange, "abandon", lambda self: None),),
    "waiting call blocks its WebSocket": ((call_socket, "MAX_CALLS", 1), _disable_rest_fallback()),
}
ALL = tuple(Mutant(name, patches, scenario=play) for name, patches in _PATCHES.items())
