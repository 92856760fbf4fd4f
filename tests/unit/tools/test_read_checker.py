"""Tests for the upgrade test's checker of linearizable reads."""

import asyncio
from unittest.mock import Mock

import pytest

from tools.e2e.read_checker import ReadChecker
from tools.harness.connection import RawHttpConnection, RawResponse
from tools.harness.load import WriteOutcomes


@pytest.mark.parametrize(
    ("stale", "message"),
    [
        (RawResponse(404, {}, b""), "didn't return the acknowledged write"),
        (RawResponse(200, {"raftkv-revision": "6"}, b"value"), "revision 6 after an earlier read"),
    ],
)
async def test_read_checker_fails_on_missing_write_or_decreasing_revision(
    monkeypatch: pytest.MonkeyPatch, stale: RawResponse, message: str
) -> None:
    responses = [RawResponse(200, {"raftkv-revision": "7"}, b"value"), RawResponse(503, {}, b""), stale]

    async def request(*_: object) -> RawResponse:
        await asyncio.sleep(0)
        return responses.pop(0)

    monkeypatch.setattr(RawHttpConnection, "request", request)
    with pytest.raises(AssertionError, match=message):
        async with ReadChecker([Mock()], WriteOutcomes(acknowledged={"key": "value"})) as reads:
            await reads.until_checked(2)
