"""The watchdog's timing, with a virtual clock. What it does to processes is in ``system/cli/test_child``."""

from __future__ import annotations

import signal
import sys
import time
from math import inf
from types import SimpleNamespace

import pytest

from raftkv.cli.coordination import child, watchdog


def signals_of(
    patch: pytest.MonkeyPatch,
    inputs: dict[float, bytes],
    *,
    pause_s: float = 0,
    obeys: bool = False,
    first_obeys: bool = False,
) -> list[tuple[str, int]]:
    """Which signals a group gets, and when, with 20 s of grace and a margin of 3 s.

    ``inputs`` are what the watchdog reads, by time. Its first wait takes ``pause_s`` too long. If the group
    ``obeys``, it ends on SIGTERM. With ``first_obeys``, only its first process does.
    """
    now_s = 0.0
    sent = []

    def wait_for_input(fds: list[int], _: object, __: object, timeout_s: float) -> tuple[list[int], ...]:
        nonlocal now_s, pause_s
        if min(inputs, default=inf) <= now_s:
            return fds, [], []
        now_s, pause_s = now_s + timeout_s + pause_s, 0
        return [], [], []

    def send(group: int, number: int) -> bool:
        if number in (signal.SIGTERM, signal.SIGKILL):
            sent.append((signal.Signals(number).name, round(now_s)))
        return number != signal.SIGKILL and not obeys

    patch.setattr(watchdog, "select", SimpleNamespace(select=wait_for_input))
    patch.setattr(watchdog, "time_since_boot_s", lambda: now_s)
    patch.setattr(
        watchdog, "os", SimpleNamespace(read=lambda *_: inputs.pop(min(inputs)), write=lambda *_: 0)
    )

    def send_first(group: int, number: int) -> bool:
        send(group, number)
        return not first_obeys

    patch.setattr(watchdog, "signal_group", send)
    patch.setattr(watchdog, "signal_group_leader", send_first)
    watchdog.watch_process_group(20, 3)
    return sent


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        pytest.param({}, [("SIGTERM", 40), ("SIGKILL", 57)], id="no renewal"),
        pytest.param({30: b"until 90\n"}, [("SIGTERM", 70), ("SIGKILL", 87)], id="a renewal"),
        pytest.param({10: b"until -inf\n"}, [("SIGKILL", 10)], id="the lease is lost"),
        pytest.param({10: b""}, [("SIGTERM", 10), ("SIGKILL", 27)], id="raftkv is gone"),
    ],
)
def test_a_group_is_told_and_then_killed_before_the_lease_ends(
    monkeypatch: pytest.MonkeyPatch, later: dict[float, bytes], expected: list[tuple[str, int]]
) -> None:
    assert signals_of(monkeypatch, {0: b"group 7\nuntil 60\n"} | later) == expected


def test_a_group_that_ends_is_not_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    assert signals_of(monkeypatch, {0: b"group 7\nuntil 60\n"}, obeys=True) == [("SIGTERM", 40)]


def test_the_rest_is_told_when_the_first_process_is_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    sent = signals_of(monkeypatch, {0: b"group 7\nuntil 60\n"}, first_obeys=True)
    assert sent == [("SIGTERM", 40), ("SIGTERM", 40), ("SIGKILL", 57)]


def test_a_watchdog_that_was_paused_acts_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """On Linux, the timeout of ``select`` stands still during a SIGSTOP or ``docker pause``."""
    assert signals_of(monkeypatch, {0: b"group 7\nuntil 60\n"}, pause_s=100) == [("SIGKILL", 100)]


@pytest.mark.skipif(sys.platform != "linux", reason="The clocks have other names elsewhere")
def test_deadlines_are_in_the_time_that_includes_suspends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "monotonic", lambda: 100.0)
    monkeypatch.setattr(time, "clock_gettime", {time.CLOCK_BOOTTIME: 700.0}.get)
    assert watchdog.time_since_boot_s() == 700
    assert child._encode_deadline_message(130.0) == b"until 730.0\n"
