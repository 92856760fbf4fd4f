"""Tests for the signal safety of ``AdaptiveConcurrencyLimiter``.

A signal handler may interrupt a thread at any line, and then wait for the calls of other threads.
"""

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
from tools.harness.waiting import DEADLINE_S, block_until


@pytest.mark.parametrize("stop_at", range(12))
def test_thread_preempted_in_limiter_release_blocks_no_waiter_and_leaks_no_permit(stop_at: int) -> None:
    runtime = ThreadRuntime()
    limiter = AdaptiveConcurrencyLimiter(runtime, INITIAL_CALL_LIMIT)
    lines = 0
    assert all(limiter.try_acquire(ticket) for ticket in range(INITIAL_CALL_LIMIT))

    def call() -> None:
        with suppress(RuntimeError):
            runtime.run(limiter.acquire("waiting", Request("GET", "/"), DEADLINE_S))
        limiter.release("waiting")

    def end_call() -> None:
        runtime.close()
        waiter.join(DEADLINE_S)
        assert not waiter.is_alive()

    def trace(frame: FrameType, event: str, _: object) -> Any:
        nonlocal lines
        if event == "line" and frame.f_code.co_filename == admission.__file__:
            if lines == stop_at:
                end_call()
            lines += 1
        return trace

    waiter = threading.Thread(target=call)
    previous_trace = sys.gettrace()
    waiter.start()
    block_until(lambda: bool(limiter._waiting_tickets))
    sys.settrace(trace)
    try:
        limiter.release(0)
    finally:
        sys.settrace(previous_trace)
    end_call()
    assert limiter.try_acquire("next")
