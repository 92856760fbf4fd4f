"""Counters: values that are decimal integers, which increments change and conditions compare.

The messages in this file can be stored for retries. They are replicated state, and must not be reworded.
"""

from raftkv.state_machine.commands.operations import BoundedIncrement
from raftkv.state_machine.store.row import format_stored_key

# The maximum length of a counter, including its sign.
_MAX_COUNTER_LENGTH = 20
# Even if each of its bytes is escaped, a message with such a key is small enough to be stored for retries.
_MAX_QUOTED_KEY_BYTES = 150


class NotComparableError(Exception):
    """A value that is compared with an integer isn't one."""

    def __init__(self, key: bytes) -> None:
        super().__init__(f"the value of {_quote_key(key)} isn't an integer, but is compared with one")


def parse_counter(value: bytes) -> int | None:
    """Return the integer in ``value``, or None if it isn't one."""
    if len(value) > _MAX_COUNTER_LENGTH or not value.removeprefix(b"-").isdigit():
        return None
    return int(value)


def describe_exceeded_bound(increment: BoundedIncrement, new_value: int) -> str | None:
    """Return why ``increment`` may not result in ``new_value``, or None if it may.

    The message omits the counter's value, which a purge would otherwise have to erase from it.
    """
    if increment.by < 0 and increment.min is not None and new_value < increment.min:
        bound = f"below the minimum of {increment.min}"
    elif increment.by > 0 and increment.max is not None and new_value > increment.max:
        bound = f"above the maximum of {increment.max}"
    else:
        return None
    return f"adding {increment.by} would take {_quote_key(increment.key)} {bound}. Nothing was changed"


def _quote_key(key: bytes) -> str:
    # The output of ``repr`` depends on the Unicode version, and so could differ between nodes.
    ellipsis = "..." if len(key) > _MAX_QUOTED_KEY_BYTES else ""
    return f"'{format_stored_key(key[:_MAX_QUOTED_KEY_BYTES])}{ellipsis}'"
