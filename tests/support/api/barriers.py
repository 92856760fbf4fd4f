"""Fake read barriers that block until the test releases them."""

import asyncio

import pytest

from tests.support.api.node import RestNode


class HeldBarriers:
    """A replacement for a node's read barriers, which are numbered from 0 in the order they start."""

    def __init__(self, node: RestNode, monkeypatch: pytest.MonkeyPatch) -> None:
        self._node = node
        self._waiting: list[asyncio.Future[None]] = []
        monkeypatch.setattr(node.service, "read_barrier", self._barrier)

    def _barrier(self, deadline: float, *, by_lease: bool = False) -> asyncio.Future[None]:
        self._waiting.append(asyncio.get_running_loop().create_future())
        return self._waiting[-1]

    def wait_for(self, count: int) -> None:
        """Wait until ``count`` barriers have started."""
        self._node.wait(lambda: len(self._waiting) == count)

    def release(self, number: int) -> None:
        self._node.loop.call(self._waiting[number].set_result, None)
