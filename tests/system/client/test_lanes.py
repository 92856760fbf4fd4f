"""A signal handler may stop a thread at any line of an ``AdaptiveConcurrencyLimiter``, and wait for the
calls of other threads.
"""

from __future__ import annotations

import sys
import threading
from contextlib import suppress
from types import FrameType
from typing import Any

import pytest

from raftkv.client.http import admission
from raftkv.client.http.admission import INITIAL_CALL_LIMIT, AdaptiveConcurrencyLimiter
from raftkv.client.requests import Request
from raftkv.client.runtime.threads import ThreadRuntime
from tests.support.waiting import DEADLINE_S, block_until


@pytest.mark.parametrize("stop_at", range(12))
def test_a_stopped_thread_holds_up_no_other_and_loses_no_place(stop_at: int) -> None:
    runtime = ThreadRuntime()
    lane = AdaptiveConcurrencyLimiter(runtime, INITIAL_CALL_LIMIT)
    lines = 0
    assert all(lane.try_acquire(ticket) for ticket in range(INITIAL_CALL_LIMIT))

    def call() -> None:
        with suppress(RuntimeError):
            runtime.run(lane.acquire("waiting", Request("GET", "/"), DEADLINE_S))
        lane.release("waiting")

    def end_call() -> None:
        runtime.close()
        other.join(DEADLINE_S)
        assert not other.is_alive()

    def trace(frame: FrameType, event: str, _: object) -> Any:
        nonlocal lines
        if event == "line" and frame.f_code.co_filename == admission.__file__:
            if lines == stop_at:
                end_call()
            lines += 1
        return trace

    other = threading.Thread(target=call)
    former = sys.gettrace()
    other.start()
    block_until(lambda: bool(lane._waiting_tickets))
    sys.settrace(trace)
    try:
        lane.release(0)
    finally:
        sys.settrace(former)
    end_call()
    assert lane.try_acquire("next")
