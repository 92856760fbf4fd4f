"""Commands that run for long collect garbage as often as any program."""

from __future__ import annotations

import gc
import signal

from raftkv.base.gc_threshold import increase_gc_threshold
from raftkv.cli.signals import exit_on_sigterm, stop_quietly_on_interrupt


def test_a_command_that_follows_changes_ends_the_rare_collections() -> None:
    former = gc.get_threshold()
    try:
        increase_gc_threshold()
        rare = gc.get_threshold()
        with stop_quietly_on_interrupt():
            assert gc.get_threshold() != rare
    finally:
        gc.set_threshold(*former)


def test_a_command_that_holds_something_ends_the_rare_collections() -> None:
    former = gc.get_threshold()
    handler = signal.getsignal(signal.SIGTERM)
    try:
        increase_gc_threshold()
        rare = gc.get_threshold()
        exit_on_sigterm()
        assert gc.get_threshold() != rare
    finally:
        gc.set_threshold(*former)
        signal.signal(signal.SIGTERM, handler)
