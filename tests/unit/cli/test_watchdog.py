"""Tests for the watchdog's timing, with a virtual clock. ``tests/system/cli`` covers real processes."""

import signal
import sys
import time
from math import inf
from types import SimpleNamespace

import pytest

from raftkv.cli.coordination import child, watchdog


def run_watchdog(
    patch: pytest.MonkeyPatch,
    inputs: dict[float, bytes],
    *,
    pause_s: float = 0,
    obeys: bool = False,
    first_obeys: bool = False,
) -> list[tuple[str, int]]:
    """Return the signals sent to a process group and their times, with a 20 s grace period and 3 s margin.

    ``inputs`` maps times to the messages that the watchdog reads. Its first wait overruns by ``pause_s``.
    With ``obeys``, the whole group exits on SIGTERM; with ``first_obeys``, only the group leader does.
    """
    now_s = 0.0
    sent = []

    def wait_for_input(fds: list[int], _: object, __: object, timeout_s: float) -> tuple[list[int], ...]:
        nonlocal now_s, pause_s
        if min(inputs, default=inf) <= now_s:
            return fds, [], []
        now_s = now_s + timeout_s + pause_s
        pause_s = 0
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

    def send_to_leader(group: int, number: int) -> bool:
        send(group, number)
        return not first_obeys

    patch.setattr(watchdog, "signal_group", send)
    patch.setattr(watchdog, "signal_group_leader", send_to_leader)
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
def test_process_group_is_killed_before_lease_expiry_or_immediately_on_lease_loss(
    monkeypatch: pytest.MonkeyPatch, later: dict[float, bytes], expected: list[tuple[str, int]]
) -> None:
    assert run_watchdog(monkeypatch, {0: b"group 7\nuntil 60\n"} | later) == expected


def test_process_group_that_exits_on_sigterm_gets_no_sigkill(monkeypatch: pytest.MonkeyPatch) -> None:
    assert run_watchdog(monkeypatch, {0: b"group 7\nuntil 60\n"}, obeys=True) == [("SIGTERM", 40)]


def test_remaining_processes_get_sigterm_after_group_leader_exits(monkeypatch: pytest.MonkeyPatch) -> None:
    sent = run_watchdog(monkeypatch, {0: b"group 7\nuntil 60\n"}, first_obeys=True)
    assert sent == [("SIGTERM", 40), ("SIGTERM", 40), ("SIGKILL", 57)]


def test_watchdog_paused_past_deadline_sends_sigkill_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    """On Linux, the ``select`` timeout doesn't advance during SIGSTOP or ``docker pause``."""
    assert run_watchdog(monkeypatch, {0: b"group 7\nuntil 60\n"}, pause_s=100) == [("SIGKILL", 100)]


@pytest.mark.skipif(sys.platform != "linux", reason="The clocks have other names elsewhere")
def test_deadlines_use_boottime_clock_instead_of_monotonic_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """``CLOCK_BOOTTIME`` includes the time that the machine was suspended."""
    monkeypatch.setattr(time, "monotonic", lambda: 100.0)
    monkeypatch.setattr(time, "clock_gettime", {time.CLOCK_BOOTTIME: 700.0}.get)
    assert watchdog.time_since_boot_s() == 700
    assert child._encode_deadline_message(130.0) == b"until 730.0\n"
