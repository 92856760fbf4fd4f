"""Shows whether a client really joins calls. Without that, a test of joined calls tests nothing."""

from __future__ import annotations

from typing import Any

from raftkv.client.async_client import BaseClient
from raftkv.client.requests import Reply, Request
from tools.shared_client.workload import has_joined_calls


class JoinedRequests:
    """Counts the responses that answer several calls of a client. Threads may lose some counts."""

    def __init__(self, client: BaseClient) -> None:
        self.count = 0
        self._exchange = client._caller.exchange
        vars(client._caller)["exchange"] = self._observe

    async def _observe(self, request: Request, *arguments: Any) -> Reply:
        reply = await self._exchange(request, *arguments)
        self.count += has_joined_calls(request, reply)
        return reply
