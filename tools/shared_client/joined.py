"""Joined calls, as the clients of 0.1.0 send them to ``POST /v1/calls``."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from raftkv.client.async_client import AsyncClient
from raftkv.client.errors import error_from
from raftkv.client.requests import json_request
from raftkv.consensus.types import InvariantBroken
from tools.shared_client.workload import UNAVAILABLE, VALUE_TO_READ

_CALLS, _TIMEOUT_S = 4, 2.0


class JoinedIncrements:
    """Checks that each joined transaction is applied once, and keeps its own results for a retry."""

    def __init__(self, client: AsyncClient, counter_key: str, read_key: str) -> None:
        """Both keys must be in one shard, and ``read_key`` must have ``VALUE_TO_READ``."""
        self._caller = client._caller
        self._txn = {"then": [{"increment": {"key": counter_key}}, {"get": {"key": read_key}}]}
        self._sent = 0

        # This is the value that each increment has returned, by its idempotency key.
        self._counted: dict[str, int] = {}
        self.repeated = 0

    async def step(self) -> None:
        """Sends new calls, and then the same calls again, as if the response were lost."""
        keys = [f"joined-{self._sent + each}" for each in range(_CALLS)]
        self._sent += _CALLS
        calls = [{"txn": self._txn, "idempotency_key": key} for key in keys]
        for _ in range(2):
            with suppress(*UNAVAILABLE):
                document = await self._caller.json(
                    json_request("POST", "/v1/calls", {"calls": calls}), _TIMEOUT_S
                )
                for key, outcome in zip(keys, document["results"], strict=True):
                    self._check(key, outcome)

    def _check(self, key: str, outcome: dict[str, Any]) -> None:
        """Raises the call's ``RaftkvError``, or ``InvariantBroken`` if its results are wrong."""
        if "error" in outcome:
            raise error_from(outcome["error"], outcome["error"]["status"], "")
        if "alone" in outcome:
            return
        match outcome["txn"].get("results"):
            case [{"increment": {"value": int(value)}}, {"get": {"item": {"value": str(read)}}}]:
                self.repeated += key in self._counted
            case _:
                raise InvariantBroken(f"the call {key} lacks its results: {outcome}")
        first = self._counted.setdefault(key, value)
        is_unique = len(set(self._counted.values())) == len(self._counted)
        if value != first or value > self._sent or not is_unique or read.encode() != VALUE_TO_READ:
            raise InvariantBroken(
                f"the call {key} returns {value} and reads {read:.20}, after {self._counted}"
            )
