"""The content types with which ``raftkv sync`` tells ``raftkv.settings`` what a file meant by a value.

A key with any other content type, or none, is untyped: the field that reads it decides what it means.
"""

from __future__ import annotations

import json
import re
from contextlib import suppress
from datetime import date, datetime, time
from typing import Any, NamedTuple

LITERAL = "text/x-sync-literal"
"""JSON, a decimal number in any spelling, a date or a time."""

TEXT = "text/x-sync-text"
"""Text that could be taken for a list or a mapping in JSON."""

BYTES = "application/x-sync-bytes"
"""Bytes that could be taken for text."""

TYPES = (LITERAL, TEXT, BYTES)


class Setting(NamedTuple):
    """A value as it is stored."""

    value: bytes
    content_type: str | None = None

    def parsed(self) -> Any:
        """Return what the file meant. Raises ``ValueError`` if it is untyped, or doesn't fit its type."""
        if self.content_type == BYTES:
            return self.value
        if self.content_type == TEXT:
            return self.value.decode()
        if self.content_type == LITERAL:
            for parse in (json.loads, int, float, date.fromisoformat, _timestamp, time.fromisoformat):
                with suppress(ValueError):
                    return parse(self.value.decode())
        raise ValueError("the value has no type")


def _timestamp(text: str) -> datetime:
    """Parse a timestamp of YAML, which allows single digits and more spaces than ISO 8601."""
    padded = re.sub(r"(?<![\d.])\d(?!\d)", r"0\g<0>", " ".join(text.split()))
    return datetime.fromisoformat(re.sub(r" (?=[-+Z])|\.(?!\d)", "", padded))
