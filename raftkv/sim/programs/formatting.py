"""Compact formatting of values, calls and results for the timeline of a run.

Sets are sorted and memory addresses are removed, because both would otherwise vary between Python processes.
"""

import dataclasses
import re
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any

from raftkv.client import results
from raftkv.client.operations import Txn

_MAX_ITEMS = 6
_MAX_DEPTH = 3
_MAX_CHARACTERS = 60
_MEMORY_ADDRESS_PATTERN = re.compile(r" at 0x[0-9a-fA-F]+")


def short_repr(value: Any, depth: int = 0) -> str:
    """Return a short ``repr`` of ``value``. Only the last items of a long collection are shown."""
    if isinstance(value, dict | list | tuple | deque | set | frozenset):
        return _format_collection(value, depth + 1) if depth < _MAX_DEPTH else "…"
    if isinstance(value, Txn):
        operations = _format_collection(value.then, depth)[1:-1]  # without the brackets
        return f"if … then {operations}" if value.when else operations
    if dataclasses.is_dataclass(value) and depth < _MAX_DEPTH:
        values_and_defaults = [
            (getattr(value, field.name, None), field.default) for field in dataclasses.fields(value)
        ]
        non_defaults = [
            field_value for field_value, default in values_and_defaults if field_value is not default
        ]
        return f"{type(value).__name__}{_format_collection(tuple(non_defaults), depth + 1)}"
    text = f"{value:.3f}" if isinstance(value, float) else _MEMORY_ADDRESS_PATTERN.sub("", repr(value))
    return text if len(text) <= _MAX_CHARACTERS else f"{text[:_MAX_CHARACTERS]}…"


def _format_collection(value: Any, depth: int) -> str:
    if isinstance(value, dict):
        last_items = list(value.items())[-_MAX_ITEMS:]
        brackets = "{}"
        parts = [f"{short_repr(key, depth)}: {short_repr(item, depth)}" for key, item in last_items]
    elif isinstance(value, set | frozenset):
        brackets = "{}"
        parts = sorted(short_repr(item, depth) for item in value)[-_MAX_ITEMS:]
    else:
        brackets = "()" if isinstance(value, tuple) else "[]"
        parts = [short_repr(item, depth) for item in list(value)[-_MAX_ITEMS:]]
    omitted = [f"… {len(value) - len(parts)} more"] if len(value) > len(parts) else []
    return f"{brackets[0]}{', '.join([*omitted, *parts])}{brackets[1]}"


def format_call(name: str, args: Sequence[Any], options: Mapping[str, Any]) -> str:
    keyword_args = (f"{option}={short_repr(value)}" for option, value in options.items())
    return f"{name}({', '.join([*map(short_repr, args), *keyword_args])})"


def format_result_suffix(result: object) -> str:
    """Format a call's result as a suffix for the output of ``format_call``."""
    match result:
        case results.ReadResult():
            return format_result_suffix(result.item)
        case results.Item():
            return f" → {short_repr(result.value.decode(errors='backslashreplace'))}"
        case results.TxnResult():
            return "" if result.succeeded else " → the condition is false"
        case results.IncrementResult():
            return f" → {result.value}"
        case results.LeaseInfo():
            return f" → lease {result.lease}"
        case results.Page():
            return f" → {short_repr([item.key for item in result.items])}"
        case results.PutResult() | results.DeleteResult() | results.BatchResult():
            return ""
        case _:
            return f" → {short_repr(result)}"


def format_error_suffix(error: BaseException) -> str:
    is_unknown = getattr(error, "outcome", "") == "unknown"
    return f" → {type(error).__name__}{', outcome unknown' if is_unknown else ''}"
