"""The content types with which ``raftkv sync`` tells ``raftkv.settings`` what a file meant by a value.

A key with any other content type, or none, is untyped: the field that reads it decides what it means.
"""

from __future__ import annotations

import json
import re
from contextlib import suppress
from datetime import date, datetime, time
from typing import Any, NamedTuple

LITERAL_TYPE = "text/x-sync-literal"
"""JSON, a decimal number in any spelling, a date or a time."""

TEXT_TYPE = "text/x-sync-text"
"""Text that could be taken for a list or a mapping in JSON."""

BYTES_TYPE = "application/x-sync-bytes"
"""Bytes that could be taken for text."""

SETTING_TYPES = (LITERAL_TYPE, TEXT_TYPE, BYTES_TYPE)


class StoredSetting(NamedTuple):
    """A value as it is stored."""

    value: bytes
    content_type: str | None = None

    def parse_value(self) -> Any:
        """Return what the file meant. Raises ``ValueError`` if it is untyped, or doesn't fit its type."""
        if self.content_type == BYTES_TYPE:
            return self.value
        if self.content_type == TEXT_TYPE:
            return self.value.decode()
        if self.content_type == LITERAL_TYPE:
            for parse in (
                json.loads,
                int,
                float,
                date.fromisoformat,
                _parse_yaml_timestamp,
                time.fromisoformat,
            ):
                with suppress(ValueError):
                    return parse(self.value.decode())
        raise ValueError("the value has no type")


def _parse_yaml_timestamp(text: str) -> datetime:
    """Parse a timestamp of YAML, which allows single digits and more spaces than ISO 8601."""
    padded = re.sub(r"(?<![\d.])\d(?!\d)", r"0\g<0>", " ".join(text.split()))
    return datetime.fromisoformat(re.sub(r" (?=[-+Z])|\.(?!\d)", "", padded))
