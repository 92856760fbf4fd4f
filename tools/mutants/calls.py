"""Mutants of the calls on a WebSocket, for ``table.py``. Runs with shared clients notice them."""

from __future__ import annotations

from collections.abc import Mapping

from raftkv.client.http.loop_websockets import LoopWebSockets
from raftkv.client.http.socket_calls import IDEMPOTENCY_KEY
from raftkv.client.requests import Request
from tools.mutants.mutant import Mutant, Patch
from tools.shared_client.run import play


def _key_left_out() -> Patch:
    original = LoopWebSockets.send

    def send(self: LoopWebSockets, request: Request, target: str, headers: Mapping[str, str]) -> object:
        kept = {name: value for name, value in headers.items() if name != IDEMPOTENCY_KEY}
        return original(self, request, target, kept)

    return LoopWebSockets, "send", send


ALL = (Mutant("a call on a socket has no idempotency key", (_key_left_out(),), scenario=play),)
