"""A helper that records a client's calls."""

from typing import Any

import pytest

from raftkv import AsyncClient
from raftkv.client.requests import Request


def record_calls(monkeypatch: pytest.MonkeyPatch, client: AsyncClient) -> list[str]:
    """Return a list that collects the last path segment of each call that the client starts from now on."""
    call = client._executor.call
    names = list[str]()

    async def record_and_call(request: Request, *more: Any) -> Any:
        names.append(request.path.rpartition("/")[2])
        return await call(request, *more)

    monkeypatch.setattr(client._executor, "call", record_and_call)
    return names
