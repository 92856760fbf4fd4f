"""Parsing of JSON and TOML sources.

The parsers build a whole document, which can take hundreds of times the memory of its text. So the text's
punctuation is counted first. That only rejects what is far too large: ``check_limits`` has the exact limits.
"""

import json
import re
import string
import tomllib
from typing import Any

from raftkv.cli.data.sync_sources.documents import NumberLiteral
from raftkv.cli.data.sync_sources.limits import (
    MAX_DEPTH,
    MAX_VALUES,
    TOO_DEEP,
    TOO_MANY_VALUES,
    SourceLimitError,
)
from raftkv.cli.data.sync_sources.names import to_dict_rejecting_duplicates

# Escapes are removed first, and an unterminated string ends with its line or the text. So nothing backtracks.
_ESCAPE = re.compile(r'\\[\\"]')
_STRING_OR_COMMENT = re.compile(
    r"""
      "{3} .*? (?: "{3,5} | \Z )
    | '{3} .*? (?: '{3,5} | \Z )
    | " [^"\n]* "?
    | ' [^'\n]* '?
    | \# [^\n]*
    """,
    re.DOTALL | re.VERBOSE,
)
_DELETE_NAME_CHARACTERS = str.maketrans("", "", string.ascii_letters + string.digits + "_- \t")

# As in ``name = 1.5,``.
_MAX_PUNCTUATION_PER_VALUE = 3


def load_json(text: str) -> Any:
    _check_punctuation(text)
    return json.loads(text, parse_float=_parse_float_literal, object_pairs_hook=to_dict_rejecting_duplicates)


def load_toml(text: str) -> Any:
    _check_punctuation(text)
    return tomllib.loads(text, parse_float=_parse_float_literal)


def find_line_of_name(text: str, name: str) -> int | None:
    """Return the line of a quoted name, which the parsers don't report, unless it has several."""
    quoted_name = re.compile(rf"""(["']){re.escape(name)}\1\s*[:=.\]]""")
    first = quoted_name.search(text)
    if first is None or quoted_name.search(text, first.end()):
        return None
    return text.count("\n", 0, first.start()) + 1


def _check_punctuation(text: str) -> None:
    structure = _STRING_OR_COMMENT.sub("", _ESCAPE.sub("_", text))
    if sum(map(structure.count, ",=.[{")) > _MAX_PUNCTUATION_PER_VALUE * MAX_VALUES:
        raise SourceLimitError(TOO_MANY_VALUES)
    # The memory that ``tomllib`` needs for a dotted name is quadratic in its parts.
    if "." * MAX_DEPTH in structure.translate(_DELETE_NAME_CHARACTERS):
        raise SourceLimitError(TOO_DEEP)


def _parse_float_literal(text: str) -> NumberLiteral:
    return NumberLiteral(text, float(text))
