"""Keeps the client's internals out of the traceback of an error whose message says all that matters."""

import sys
from traceback import walk_tb

from raftkv.errors import RaftkvError

_INTERNAL_PACKAGES = sys.stdlib_module_names | {"raftkv"}


def drop_internal_frames(error: RaftkvError) -> None:
    """Clear the traceback so far, unless it passes through other code, such as the application's callback."""
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in walk_tb(error.__traceback__))
    if all(module.partition(".")[0] in _INTERNAL_PACKAGES for module in modules):
        error.__traceback__ = None
