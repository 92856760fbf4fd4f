"""How often a command's process collects garbage."""

import gc

_RAISED_THRESHOLD = 50_000
_DEFAULT_THRESHOLDS = gc.get_threshold()


def raise_gc_threshold() -> None:
    """Most commands take a tenth of a second. Searching their modules for garbage would add 15 %."""
    gc.set_threshold(_RAISED_THRESHOLD)


def restore_gc_threshold() -> None:
    """Undo ``raise_gc_threshold``, in a command that runs for long. It would pile up 10 MiB of garbage."""
    if gc.get_threshold()[0] == _RAISED_THRESHOLD:
        gc.set_threshold(*_DEFAULT_THRESHOLDS)
