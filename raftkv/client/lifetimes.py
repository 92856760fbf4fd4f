"""Ties the lifetime of one object to that of another."""

from __future__ import annotations

import weakref
from collections.abc import Callable


def retain(kept: object, *, as_long_as: object) -> Callable[[], object]:
    """Keeps ``kept`` alive until ``as_long_as`` is collected. Returns a function that lets it go earlier.

    Unlike an attribute, this keeps it out of the other object's garbage cycles, whose members are finalized
    in any order. ``kept`` must not refer to the other object, or neither is ever collected.
    """
    # A finalizer holds its arguments until it is called. ``id`` is just a function without an effect.
    finalizer = weakref.finalize(as_long_as, id, kept)
    finalizer.atexit = False
    return finalizer
