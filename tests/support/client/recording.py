"""Records the calls of a client."""

from typing import Any

import pytest

from raftkv import AsyncClient
from raftkv.client.requests import Request


def record_calls(monkeypatch: pytest.MonkeyPatch, client: AsyncClient) -> list[str]:
    """The last parts of the paths of the client's calls that begin from now on."""
    call = client._executor.call
    names = list[str]()

    async def recorded(request: Request, *more: Any) -> Any:
        names.append(request.path.rpartition("/")[2])
        return await call(request, *more)

    monkeypatch.setattr(client._executor, "call", recorded)
    return names
