"""Tests that a ``RaftkvError`` shows the application's frames, and few of the client's."""

from traceback import extract_tb

import pytest

from raftkv import AsyncClient, NotANumber
from raftkv.client.tracebacks import drop_internal_frames


def list_functions(error: BaseException) -> list[str]:
    return [frame.name for frame in extract_tb(error.__traceback__)]


async def test_async_call_shows_no_frames_of_retries_or_transport(client: AsyncClient) -> None:
    await client.put("a", "text")
    with pytest.raises(NotANumber) as caught:
        await client.increment("a")
    assert list_functions(caught.value)[1:] == ["increment"]


def test_frames_of_a_callback_are_kept() -> None:
    def callback() -> None:
        raise NotANumber("text")

    with pytest.raises(NotANumber) as caught:
        callback()
    drop_internal_frames(caught.value)
    assert list_functions(caught.value)[-1] == "callback"
