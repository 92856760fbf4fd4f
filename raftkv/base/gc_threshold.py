"""Garbage collector tuning for CLI commands."""

import gc

# The common commands create 50,000 to 80,000 objects, nearly all by importing modules.
_RAISED_THRESHOLD = 100_000
_DEFAULT_THRESHOLDS = gc.get_threshold()


def increase_gc_threshold() -> None:
    """Make garbage collections rare, to speed up short commands.

    Most commands take a tenth of a second, and scanning their imported modules for garbage would add 15 %.
    """
    gc.set_threshold(_RAISED_THRESHOLD)


def restore_gc_threshold() -> None:
    """Undo ``increase_gc_threshold`` for a long-running command, which would accumulate 20 MiB of garbage."""
    if gc.get_threshold()[0] == _RAISED_THRESHOLD:
        gc.set_threshold(*_DEFAULT_THRESHOLDS)
