"""Tests that long-running commands undo the CLI's increased garbage collection threshold."""

import gc
import signal

from raftkv.base.gc_threshold import increase_gc_threshold
from raftkv.cli.signals import exit_on_sigterm, stop_quietly_on_interrupt


def test_stop_quietly_on_interrupt_resets_increased_gc_threshold() -> None:
    former = gc.get_threshold()
    try:
        increase_gc_threshold()
        increased = gc.get_threshold()
        with stop_quietly_on_interrupt():
            assert gc.get_threshold() != increased
    finally:
        gc.set_threshold(*former)


def test_exit_on_sigterm_resets_increased_gc_threshold() -> None:
    former = gc.get_threshold()
    handler = signal.getsignal(signal.SIGTERM)
    try:
        increase_gc_threshold()
        increased = gc.get_threshold()
        exit_on_sigterm()
        assert gc.get_threshold() != increased
    finally:
        gc.set_threshold(*former)
        signal.signal(signal.SIGTERM, handler)
