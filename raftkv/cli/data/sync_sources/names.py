"""Rules for the names in a source."""

import os
import unicodedata
from collections import Counter
from collections.abc import Iterable
from typing import Any

# Spaces, separators, and control and format characters.
_INVISIBLE_CATEGORIES = ("Zs", "Zl", "Zp", "Cc", "Cf")
# Unicode counts these as letters, marks or symbols, but they are drawn as nothing.
_FILLERS = "\u034f\u115f\u1160\u2800\u3164\ufe0e\ufe0f\uffa0"
# Unlike joiners and variation selectors, these never end a word or an emoji.
_ZERO_WIDTH_SPACES = "\u200b\u2060\ufeff"


def is_hidden_name(name: bytes) -> bool:
    """Return whether any path segment of ``name`` starts with a dot."""
    return any(segment.startswith(b".") for segment in name.split(b"/"))


def describe_invisible_edge(name: str) -> str | None:
    """Return text such as "begins with the invisible character U+00A0", or None if both ends are visible."""
    if not name:
        return None
    first, last = name[0], name[-1]
    if unicodedata.category(first) in _INVISIBLE_CATEGORIES or first in _FILLERS:
        return f"begins with the invisible character U+{ord(first):04X}"
    if last.isspace() or last in _ZERO_WIDTH_SPACES:
        return f"ends with the invisible character U+{ord(last):04X}"
    return None


def to_dict_rejecting_duplicates(pairs: Iterable[tuple[Any, Any]]) -> dict[Any, Any]:
    items = list(pairs)
    require_unique_names(name for name, _ in items)
    return dict(items)


def require_unique_names(names: Iterable[Any]) -> None:
    for name, count in Counter(names).items():
        if count > 1:
            raise ValueError(f"{os.fsdecode(name)!r} occurs twice")
