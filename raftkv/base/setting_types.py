"""Content types that preserve the data type that a setting had in its source file, such as a YAML file.

``raftkv sync`` stores them with the values, and ``raftkv.settings`` reads them. A key with any other content
type, or none, is untyped, and is interpreted by the settings field that reads it.
"""

import json
import re
from contextlib import suppress
from datetime import date, datetime, time
from typing import Any, NamedTuple

LITERAL_CONTENT_TYPE = "text/x-sync-literal"
"""JSON, a decimal number in any notation, a date or a time."""

TEXT_CONTENT_TYPE = "text/x-sync-text"
"""Text that could be mistaken for a boolean, or a JSON list or mapping."""

BYTES_CONTENT_TYPE = "application/x-sync-bytes"
"""Bytes that could be mistaken for text."""

SETTING_CONTENT_TYPES = (LITERAL_CONTENT_TYPE, TEXT_CONTENT_TYPE, BYTES_CONTENT_TYPE)


class StoredSetting(NamedTuple):
    """A setting's raw value and content type, as stored in raftkv."""

    value: bytes
    content_type: str | None = None

    def parse_value(self) -> Any:
        """Parse the value by its content type. Raises ``ValueError`` if it is untyped or malformed."""
        if self.content_type == BYTES_CONTENT_TYPE:
            return self.value
        if self.content_type == TEXT_CONTENT_TYPE:
            return self.value.decode()
        if self.content_type == LITERAL_CONTENT_TYPE:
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


def parse_boolean(value: bytes) -> bool | None:
    """Return the boolean that an untyped value spells, if any. Case and outer whitespace don't matter."""
    return {b"true": True, b"false": False}.get(value.strip().lower())


def is_folder_marker(key: bytes, value: bytes) -> bool:
    """Return whether a key only stands for a folder, as in Consul's UI, and holds no setting."""
    return key.endswith(b"/") and not value


def _parse_yaml_timestamp(text: str) -> datetime:
    """Parse a YAML timestamp, which allows single digits and more spaces than ISO 8601."""
    # Collapse whitespace, and pad single digits with a zero, except in the fraction of a second.
    padded = re.sub(r"(?<![\d.])\d(?!\d)", r"0\g<0>", " ".join(text.split()))
    # Remove a space before the time zone, and a decimal point without digits.
    return datetime.fromisoformat(re.sub(r" (?=[-+Z])|\.(?!\d)", "", padded))
