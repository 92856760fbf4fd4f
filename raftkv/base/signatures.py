"""Signature inspection for user-supplied functions."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable


def get_signature(function: Callable[..., object]) -> inspect.Signature:
    """Return the signature of ``function``, without evaluating its annotations.

    Since Python 3.14, an annotation may name a type that is only imported under ``TYPE_CHECKING`` (PEP 649).
    ``inspect.signature`` alone raises ``NameError`` for it.
    """
    if sys.version_info >= (3, 14):
        from annotationlib import Format  # noqa: PLC0415 - earlier versions don't have it

        return inspect.signature(function, annotation_format=Format.STRING)
    return inspect.signature(function)
