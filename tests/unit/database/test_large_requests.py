"""Long computations let other requests pass."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.database.large_requests import let_others_run


@pytest.mark.parametrize(("pass_s", "passes"), [(0.0, 6), (0.005, 1)])
async def test_others_get_several_passes_unless_the_node_is_busy(
    monkeypatch: pytest.MonkeyPatch, pass_s: float, passes: int
) -> None:
    loop, counted = asyncio.get_running_loop(), 0

    def count() -> None:
        nonlocal counted, handle
        counted += 1
        handle = loop.call_soon(count)

    monkeypatch.setattr(loop, "time", lambda: counted * pass_s)
    handle = loop.call_soon(count)
    await let_others_run()
    handle.cancel()
    assert counted == passes
