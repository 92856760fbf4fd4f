"""Tests that the split waits keep the results of ``threading.Event``."""

import threading
import time

import pytest

from raftkv.base import signal_waits
from raftkv.base.signal_waits import InterruptibleEvent, sleep_interruptibly


@pytest.fixture(autouse=True)
def short_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signal_waits, "SIGNAL_CHECK_INTERVAL_S", 0.002)


@pytest.mark.parametrize("timeout", [None, 3600])
def test_wait_spans_intervals_until_event_is_set(timeout: float | None) -> None:
    event = InterruptibleEvent()
    threading.Timer(0.02, event.set).start()
    assert event.wait(timeout) is True
    assert event.is_set()


@pytest.mark.parametrize("timeout", [-1, 0, 0.001, 0.02])
def test_wait_returns_whether_event_is_set(timeout: float) -> None:
    event = InterruptibleEvent()
    assert event.wait(timeout=timeout) is False
    event.set()
    assert event.wait(timeout=timeout) is True


def test_sleep_does_not_end_after_one_interval() -> None:
    deadline = time.monotonic() + 0.02
    sleep_interruptibly(0.021)
    assert time.monotonic() >= deadline
