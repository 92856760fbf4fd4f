"""Tests for the handling of the signals that stop a node's process."""

import asyncio
import os
import signal

import pytest

from raftkv.server.process import StopSignalHandler
from tools.harness.waiting import DEADLINE_S


async def test_stop_signals_within_debounce_interval_count_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """``timeout 30 raftkv serve`` signals both the process and its process group.

    The duplicate would otherwise terminate the node before it responds to pending requests.
    """
    monkeypatch.setattr("raftkv.server.process._SIGNAL_DEBOUNCE_S", DEADLINE_S)
    received: asyncio.Queue[str] = asyncio.Queue()
    signals = StopSignalHandler(received.put_nowait)
    assert not signals.has_received_signal
    for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGINT):
        os.kill(os.getpid(), number)
    assert await received.get() == "SIGTERM"
    assert signals.has_received_signal
    await asyncio.sleep(0)
    assert received.empty()
    monkeypatch.setattr("raftkv.server.process._SIGNAL_DEBOUNCE_S", 0.0)
    os.kill(os.getpid(), signal.SIGINT)
    assert await received.get() == "SIGINT", "the user is impatient"
