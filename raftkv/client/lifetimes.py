"""``retain`` keeps one object alive until another is garbage collected."""

import weakref
from collections.abc import Callable


def retain(target: object, *, as_long_as: object) -> Callable[[], object]:
    """Keep ``target`` alive until ``as_long_as`` is collected. Returns a function that releases it early.

    Storing ``target`` in an attribute of ``as_long_as`` isn't enough. If that object is in a reference cycle,
    both are collected together, and ``target`` may be finalized first.

    ``target`` must not refer to ``as_long_as``, or neither is ever collected.
    """
    # A finalizer holds strong references to its arguments until it runs. ``id`` serves as a no-op callback.
    finalizer = weakref.finalize(as_long_as, id, target)
    finalizer.atexit = False
    return finalizer
