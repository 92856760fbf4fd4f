"""Deprecated aliases for the public classes that 0.4 renamed. They will be removed in 0.5."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable
from typing import Any

RENAMED_CLASSES = {
    "BadAnswer": "InvalidResponse",
    "Guest": "CustomStateMachine",
    "Importing": "ImportConflict",
    "KeyReleased": "IdempotencyKeyReleased",
    "NotInStore": "GroupNotInStore",
    "NotReached": "RevisionNotReached",
    "StartError": "FatalNodeError",
    "Steps": "BlockingIterator",
    "TokenReused": "IdempotencyKeyReused",
    "TooCostly": "WorkBudgetExceeded",
    "TooManyKeys": "TooManyIdempotencyKeys",
    "UserLimit": "UserLimitExceeded",
    "WrongStep": "InvalidMoveStep",
}


def warn_renamed(old_name: str, new_name: str) -> None:
    """Emit a ``DeprecationWarning``, attributed to the code that called this function's caller."""
    message = f"{old_name} is deprecated and will be removed in raftkv 0.5. Use {new_name} instead"
    warnings.warn(message, DeprecationWarning, stacklevel=3)


def make_alias_getattr(
    module_name: str, fallback: Callable[[str], Any] | None = None
) -> Callable[[str], Any]:
    """Return a module ``__getattr__`` (PEP 562) that resolves the old names of the module's classes.

    Other names are passed to ``fallback``, or raise ``AttributeError`` if there is none.
    """

    def resolve(name: str) -> Any:
        module = sys.modules[module_name]
        new_name = RENAMED_CLASSES.get(name)
        if new_name is not None and hasattr(module, new_name):
            warn_renamed(f"{module_name}.{name}", new_name)
            return getattr(module, new_name)
        if fallback is not None:
            return fallback(name)
        raise AttributeError(f"module {module_name!r} has no attribute {name!r}")

    return resolve
