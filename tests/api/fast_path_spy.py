"""Which requests take the fast path."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.api.fast_path import FastPath
from raftkv.api.http.connection import Connection


def spy(monkeypatch: pytest.MonkeyPatch) -> tuple[list[bool], list[bool]]:
    """For each request that comes alone on an idle connection, whether it takes the fast path; and for
    each of those, whether it is recognized by its bytes.
    """
    taken: list[bool] = []
    unparsed: list[bool] = []
    take, take_unparsed = FastPath.take, FastPath.take_unparsed

    def spy_take(
        self: FastPath, connection: Connection, message: Any, payload: Any, whole: bytes | None
    ) -> bool:
        taken.append(take(self, connection, message, payload, whole))
        if taken[-1]:
            unparsed.append(False)
        return taken[-1]

    def spy_unparsed(self: FastPath, connection: Connection, data: bytes) -> bool:
        is_known = take_unparsed(self, connection, data)
        if is_known:
            taken.append(True)
            unparsed.append(True)
        return is_known

    monkeypatch.setattr(FastPath, "take", spy_take)
    monkeypatch.setattr(FastPath, "take_unparsed", spy_unparsed)
    return taken, unparsed
