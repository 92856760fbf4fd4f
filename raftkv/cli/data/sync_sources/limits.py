"""Limits on a source, which keep a small or mistaken file from exhausting memory.

They are stated in docs/reference/limits.md.
"""

from dataclasses import dataclass

from raftkv.base.text import format_size

MAX_SOURCE_BYTES = 64 << 20
# python-dotenv needs over 100 bytes of memory for each character of a quoted value.
MAX_ENV_FILE_BYTES = 2 << 20
MAX_VALUES = 100_000
MAX_DEPTH = 100

TOO_LARGE = f"it has more than {format_size(MAX_SOURCE_BYTES)}"
TOO_MANY_VALUES = f"it has more than {MAX_VALUES:,} values"
TOO_DEEP = f"it is nested more than {MAX_DEPTH} levels deep"


class SourceLimitError(ValueError):
    """A source exceeds a limit."""


@dataclass
class Tally:
    """The number and the size of the values that have been read so far."""

    values: int = 0
    size: int = 0

    def add(self, size: int, values: int = 1) -> None:
        """Count values, whose size is in bytes or characters. Raises ``SourceLimitError``."""
        self.values += values
        self.size += size
        if self.values > MAX_VALUES:
            raise SourceLimitError(TOO_MANY_VALUES)
        if self.size > MAX_SOURCE_BYTES:
            raise SourceLimitError(TOO_LARGE)
