"""Tests that the blocking client reports mistakes in background work."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from raftkv import Client
from tests.support.client.mistakes import MISTAKES


@pytest.mark.parametrize("message", MISTAKES)
def test_blocking_work_that_cannot_start_logs_its_error_only_outside_main_thread(
    message: str, caplog: pytest.LogCaptureFixture
) -> None:
    with Client("http://127.0.0.1:1") as client:
        with pytest.raises((TypeError, ValueError)):
            MISTAKES[message](client)
        assert not caplog.text
        with ThreadPoolExecutor() as pool:
            pool.submit(MISTAKES[message], client)
    assert caplog.text.count(message) == 1
