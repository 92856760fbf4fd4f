"""Values, calls and results as short texts for stories. They are the same in every process: sets are sorted,
and there are no addresses.
"""

from __future__ import annotations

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
_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+")


def short_repr(value: Any, depth: int = 0) -> str:
    """Returns a short ``repr`` of ``value``. It shows only the end of a long collection."""
    if isinstance(value, dict | list | tuple | deque | set | frozenset):
        return _format_collection(value, depth + 1) if depth < _MAX_DEPTH else "…"
    if isinstance(value, Txn):
        return f"{'if … then ' if value.when else ''}{_format_collection(value.then, depth)[1:-1]}"
    if dataclasses.is_dataclass(value) and depth < _MAX_DEPTH:
        parts = [(getattr(value, each.name, None), each.default) for each in dataclasses.fields(value)]
        given = [part for part, default in parts if part is not default]
        return f"{type(value).__name__}{_format_collection(tuple(given), depth + 1)}"
    text = f"{value:.3f}" if isinstance(value, float) else _ADDRESS.sub("", repr(value))
    return text if len(text) <= _MAX_CHARACTERS else f"{text[:_MAX_CHARACTERS]}…"


def _format_collection(value: Any, depth: int) -> str:
    if isinstance(value, dict):
        last = list(value.items())[-_MAX_ITEMS:]
        ends = "{}"
        parts = [f"{short_repr(key, depth)}: {short_repr(each, depth)}" for key, each in last]
    elif isinstance(value, set | frozenset):
        ends = "{}"
        parts = sorted(short_repr(each, depth) for each in value)[-_MAX_ITEMS:]
    else:
        ends = "()" if isinstance(value, tuple) else "[]"
        parts = [short_repr(each, depth) for each in list(value)[-_MAX_ITEMS:]]
    omitted = [f"… {len(value) - len(parts)} more"] if len(value) > len(parts) else []
    return f"{ends[0]}{', '.join([*omitted, *parts])}{ends[1]}"


def format_call(name: str, args: Sequence[Any], options: Mapping[str, Any]) -> str:
    named = (f"{option}={short_repr(value)}" for option, value in options.items())
    return f"{name}({', '.join([*map(short_repr, args), *named])})"


def format_result(result: object) -> str:
    """Returns the text for a result, which follows the text of the client's call."""
    match result:
        case results.ReadResult():
            return format_result(result.item)
        case results.Item():
            return f" → {short_repr(result.value.decode(errors='replace'))}"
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


def format_error(error: BaseException) -> str:
    is_unknown = getattr(error, "outcome", "") == "unknown"
    return f" → {type(error).__name__}{', outcome unknown' if is_unknown else ''}"
