"""A way to pause a node in the middle of a request, so that a synchronous test can act at that point."""

import asyncio
from typing import Any

from tests.support.api.node import RestNode


class PausedCall:
    """Pauses the next call to the async method ``name`` of ``target`` until the ``with`` block exits.

    The call pauses before it has any effect or, with ``when_done``, just before it returns.
    """

    def __init__(self, node: RestNode, target: object, name: str, *, when_done: bool = False) -> None:
        self._node = node
        self._is_reached = False
        self._released = asyncio.Event()
        original = getattr(target, name)

        async def paused_method(*arguments: Any, **options: Any) -> Any:
            delattr(target, name)
            result = await original(*arguments, **options) if when_done else None
            self._is_reached = True
            await self._released.wait()
            return result if when_done else await original(*arguments, **options)

        setattr(target, name, paused_method)

    def __enter__(self) -> PausedCall:
        return self

    def __exit__(self, *error: object) -> None:
        self._node.loop.call(self._released.set)

    def wait(self) -> None:
        """Wait until the call is paused."""
        self._node.wait(lambda: self._is_reached)
