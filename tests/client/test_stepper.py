"""A loop over events ends cleanly, even if its thread has stopped waiting for an item."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import closing

from raftkv.client.blocking import Steps
from raftkv.client.runner import Runner


def test_an_item_that_nobody_waits_for_any_more() -> None:
    ended = []

    async def items() -> AsyncGenerator[int]:
        try:
            yield 1
            await runner.runtime.event().wait()
        finally:
            await runner.runtime.sleep(0)  # such as closing a connection
            ended.append(True)

    with closing(Runner()) as runner:
        with Steps(runner, items()) as steps:
            assert next(steps) == 1
            assert steps.poll(0) is None
        assert ended == [True]
