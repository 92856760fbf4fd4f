"""Entry point of the ``raftkv`` command and of ``python -m raftkv``."""

import atexit
import gc

from raftkv.base.gc_threshold import increase_gc_threshold


def run() -> None:
    """Run the CLI, with garbage collection reduced for faster startup and exit."""
    increase_gc_threshold()
    # Frozen objects are skipped by the interpreter's final garbage collection.
    atexit.register(gc.freeze)
    from raftkv.cli import main  # noqa: PLC0415 - imports are faster with the raised threshold

    main(prog_name="raftkv")


if __name__ == "__main__":
    run()
