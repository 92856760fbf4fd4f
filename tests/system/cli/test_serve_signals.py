"""Tests for stop signals that reach ``raftkv serve`` before the server installs its handlers."""

import os
import signal
from typing import Any

import pytest
from click.testing import CliRunner

from raftkv.cli import main
from raftkv.cli.signals import exit_on_stop_signals

ARGUMENTS = ["serve", "--id", "n1", "--data-dir", "nowhere", "--cluster", "n1=127.0.0.1:9001"]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_serve_exits_0_on_signal_during_startup_and_restores_handler(
    monkeypatch: pytest.MonkeyPatch, number: signal.Signals
) -> None:
    def send_signal(config: Any) -> None:
        os.kill(os.getpid(), number)
        raise AssertionError("it goes on")

    reached: list[int] = []

    def not_reached(number: int, frame: Any) -> None:
        reached.append(number)

    previous_handler = signal.signal(number, not_reached)
    try:
        monkeypatch.setattr("raftkv.server.process.serve", send_signal)
        assert CliRunner().invoke(main, ARGUMENTS).exit_code == 0
        assert signal.getsignal(number) is not_reached, "what was there before is back"
    finally:
        signal.signal(number, previous_handler)
    assert reached == []


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_sigterm_received_in_finalizer_is_deferred_until_exit_if_signaled_is_called() -> None:
    """Python ignores a SystemExit that is raised in a finalizer."""

    class Last:
        def __del__(self) -> None:
            signal.raise_signal(signal.SIGTERM)

    with exit_on_stop_signals() as exit_if_signaled:
        Last()
        with pytest.raises(SystemExit) as caught:
            exit_if_signaled()
    assert caught.value.code == 0
