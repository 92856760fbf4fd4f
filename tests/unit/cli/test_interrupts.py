"""Tests for signals that arrive between the creation of a coroutine and its start."""

import asyncio
import signal
import warnings
from collections.abc import Iterator
from contextlib import suppress

import pytest

from raftkv.cli.signals import exit_on_sigterm, stop_quietly_on_interrupt


@pytest.fixture(autouse=True)
def _restore_sigterm_handler() -> Iterator[None]:
    handler = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, handler)


def raise_sigterm_before_coroutine_starts() -> None:
    coroutine = asyncio.sleep(0)
    signal.raise_signal(signal.SIGTERM)
    coroutine.send(None)


def test_interrupted_stream_does_not_warn_about_unstarted_coroutine() -> None:
    with warnings.catch_warnings(record=True, action="always") as caught, stop_quietly_on_interrupt():
        raise_sigterm_before_coroutine_starts()
    assert caught == []


def test_terminated_command_does_not_warn_about_unstarted_coroutine() -> None:
    with warnings.catch_warnings(record=True, action="always") as caught, suppress(SystemExit):
        exit_on_sigterm()
        raise_sigterm_before_coroutine_starts()
    assert caught == []
