"""Tests for the deduplication of repeated warnings and errors in the log."""

import asyncio

import pytest

from raftkv.base.logs import deduplicate_logs, get_logger

logger = get_logger("raftkv.test")


async def test_repeated_warning_is_summarized_once_per_minute(caplog: pytest.LogCaptureFixture) -> None:
    with deduplicate_logs():
        await asyncio.sleep(0.5)
        for second in range(150):
            logger.warning("Slow", ms=second)
            await asyncio.sleep(1)
    first = ["Slow ms=0", "Slow ms=1", "Slow ms=2"]
    assert caplog.messages == [
        *first,
        "Slow ms=59 repeats=57",
        "Slow ms=119 repeats=60",
        "Slow ms=149 repeats=30",
    ]
    assert {(record.name, record.levelname) for record in caplog.records} == {("raftkv.test", "WARNING")}


async def test_repeated_message_is_logged_again_after_quiet_period(caplog: pytest.LogCaptureFixture) -> None:
    with deduplicate_logs():
        for _ in range(5):
            logger.error("Lost")
        await asyncio.sleep(121)
        logger.error("Lost")
        assert caplog.messages == ["Lost", "Lost", "Lost", "Lost repeats=2", "Lost"]


async def test_different_fields_and_exception_types_are_deduplicated_separately(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with deduplicate_logs():
        for peer in ["n2"] * 10 + ["n3"]:
            logger.warning("Unreachable", peer=peer)
        for error in [KeyError] * 10 + [OSError]:
            try:
                raise error
            except KeyError, OSError:
                logger.exception("Failed")
        assert caplog.messages == [*["Unreachable peer=n2"] * 3, "Unreachable peer=n3", *["Failed"] * 4]
    assert caplog.messages[8:] == [
        "Unreachable peer=n2 repeats=7",
        "Failed exception_type=KeyError repeats=7",
    ]


async def test_warnings_with_ever_changing_fields_are_still_capped(caplog: pytest.LogCaptureFixture) -> None:
    with deduplicate_logs():
        for port in range(1_000):
            logger.warning("Rejected", remote=f"127.0.0.1:{port}")
    assert len(caplog.messages) == 24
    assert caplog.messages[-1] == "Rejected remote=127.0.0.1:999 repeats=977"


async def test_info_messages_are_not_deduplicated(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("INFO", "raftkv"), deduplicate_logs():
        for _ in range(10):
            logger.info("Snapshot taken")
    assert caplog.messages == ["Snapshot taken"] * 10
