"""Conversion of a parsed YAML, TOML or JSON file to names and stored values."""

import json
import math
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import date, time
from typing import Any

from raftkv.base.setting_types import (
    BYTES_CONTENT_TYPE,
    LITERAL_CONTENT_TYPE,
    TEXT_CONTENT_TYPE,
    StoredSetting,
    parse_boolean,
)
from raftkv.base.text import is_utf8
from raftkv.cli.data.sync_sources.limits import MAX_DEPTH, TOO_DEEP, SourceLimitError, Tally
from raftkv.cli.data.sync_sources.names import is_hidden_name, to_dict_rejecting_duplicates

_DECIMAL = re.compile(r"[-+]?[0-9]*\.?[0-9]+([eE][-+]?[0-9]+)?")
# Digits in groups of three, as in 1_000_000 or 0.000_001, or a number with a base, such as 0xFFFF_0000.
_GROUPED_NUMBER = re.compile(
    r"[-+]?((0|[1-9][0-9]{0,2}(_[0-9]{3})*)(\.([0-9]*|[0-9]{3}(_[0-9]{3})+))?([eE][-+]?[0-9]+)?|0[box].*)"
)
# More than 64 bits, as in a hash, a key or a wallet's address.
_LONG_HEXADECIMAL = re.compile(r"0x(_*[0-9a-fA-F]){17}")
_LEADING_ZERO = re.compile(r"[-+]?0[0-9]")
_PHONE_NUMBER = re.compile(r"\+[0-9]{7,}")


@dataclass(frozen=True)
class NumberLiteral:
    """A number together with its source text, so that a version such as 3.10 doesn't become 3.1."""

    source_text: str
    value: int | float
    # Only set for YAML, where text needs no quotes.
    line: int | None = field(default=None, compare=False)

    def __str__(self) -> str:
        """Return the text to store. Notations such as 0x1F and 1_000 are converted to plain decimal."""
        text = self.source_text.replace("_", "") if isinstance(self.value, float) else self.source_text
        return text if _DECIMAL.fullmatch(text) else str(self.value)

    @property
    def is_ambiguous_octal(self) -> bool:
        """Whether this is a YAML 1.1 octal such as 010, which means 8 but would be read back as 10."""
        return isinstance(self.value, int) and int(str(self)) != self.value

    def describe_lost_spelling(self, *, is_in_list: bool) -> str | None:
        """If these YAML digits may be text, such as 2026_01, return what storing a number would lose."""
        text = self.source_text
        if self.line is None:
            return None
        if "_" in text and not _GROUPED_NUMBER.fullmatch(text):
            return "digits with underscores, which"
        if _LONG_HEXADECIMAL.match(text):
            return "more than 16 hexadecimal digits, whose notation"
        # A list is stored as JSON, which has no such notations. In YAML 1.1, the zero means octal.
        if is_in_list and _LEADING_ZERO.match(text) and not self.is_ambiguous_octal:
            return "digits with a leading zero in a list, where it"
        if is_in_list and _PHONE_NUMBER.fullmatch(text):
            return "digits with a leading + in a list, where it"
        return None


class VerbatimScalar(str):
    """A date, or a value tagged ``!literal``, which is stored exactly as written."""

    __slots__ = ()


class LocatedText(str):
    """A string from YAML that knows its line."""

    line: int


class NestedHiddenNameError(ValueError):
    """A name below the top level begins with a dot."""

    def __init__(self, name: str, name_prefix: str) -> None:
        super().__init__(
            f"{_format_line(name)}{name_prefix + name!r} has a nested name that begins with a dot, which "
            "can't be a key: write that mapping as JSON in quotes, or remove the dot. To have the entry "
            "skipped, move it to the top level"
        )
        self.name = name


def _format_line(token: str | NumberLiteral) -> str:
    line = getattr(token, "line", None)
    return "" if line is None else f"line {line}: "


def check_limits(document: Any) -> None:
    """Raise ``SourceLimitError`` if a parsed file is too large, once each value has its full name."""
    tally = Tally()

    def visit(value: Any, name_size: int, depth: int) -> None:
        if depth > MAX_DEPTH:
            raise SourceLimitError(TOO_DEEP)
        if isinstance(value, dict):
            for name, item in value.items():
                text = name.source_text if isinstance(name, NumberLiteral) else str(name)
                item_name_size = name_size + len(text) + len("/")
                tally.add(item_name_size)
                visit(item, item_name_size, depth + 1 + text.count("/"))
        elif isinstance(value, list):
            tally.add(0, values=len(value))
            for item in value:
                # A list is stored as JSON in one key, so its own name isn't repeated.
                visit(item, 0, depth + 1)
        elif isinstance(value, str | bytes):
            tally.add(len(value), values=0)

    visit(document, name_size=0, depth=0)


def flatten_settings(mapping: Any, name_prefix: str = "") -> Iterator[tuple[bytes, StoredSetting]]:
    """Flatten nested mappings into ``(name, value)`` pairs, joining the levels of a name with slashes.

    For example, ``{"db": {"port": 5432, "options": {}}}`` yields ``db/port`` with the value ``5432``, and
    ``db/options`` with the value ``{}``.
    """
    if not isinstance(mapping, dict):
        raise ValueError("it must be a mapping of names to values")
    for part, value in _stringify_keys(mapping).items():
        name = name_prefix + part
        if name.startswith("."):
            continue
        if is_hidden_name(name.encode()):
            raise NestedHiddenNameError(part, name_prefix)
        if "" in part.split("/"):
            raise ValueError(f"{_format_line(part)}the name {name!r} has an empty part")

        # Only top-level names may contain slashes. Inside a mapping, ``raftkv.settings`` would misread a
        # slash as another nesting level.
        if name_prefix and "/" in part:
            raise ValueError(
                f"{_format_line(part)}the name {part!r} in {name_prefix} has a slash: write that mapping as "
                "JSON in quotes"
            )
        if isinstance(value, NumberLiteral) and value.is_ambiguous_octal:
            raise ValueError(
                f"{_format_line(value)}{name!r} is an octal number of YAML 1.1, but programs would read it "
                "as a decimal one: write it in decimal, or put it in quotes"
            )
        if isinstance(value, dict):
            children = list(flatten_settings(value, f"{name}/"))
            if children:
                yield from children
            else:
                yield name.encode(), _encode_setting({})
        else:
            _reject_digits_that_may_be_text(name, value)
            yield name.encode(), _encode_setting(value)


def _reject_digits_that_may_be_text(name: str, value: Any, *, is_in_list: bool = False) -> None:
    if isinstance(value, list | dict):
        for item in value.values() if isinstance(value, dict) else value:
            _reject_digits_that_may_be_text(name, item, is_in_list=True)
    elif isinstance(value, NumberLiteral) and (loss := value.describe_lost_spelling(is_in_list=is_in_list)):
        # Don't quote the value, which may be a secret.
        raise ValueError(
            f"{_format_line(value)}{name!r} has {loss} would be lost: put text in quotes, or write a plain "
            "decimal number"
        )


def _stringify_keys(mapping: dict[Any, Any]) -> dict[str, Any]:
    """Return a copy of ``mapping`` with string keys. Numeric keys keep their source text."""
    for name in mapping:
        if not isinstance(name, str | NumberLiteral):
            raise ValueError(f"the name {name!r} isn't text: put it in quotes")
    return to_dict_rejecting_duplicates(
        (name.source_text if isinstance(name, NumberLiteral) else name, value)
        for name, value in mapping.items()
    )


def _encode_setting(value: Any) -> StoredSetting:
    """Encode a value for storage. Strings and bytes get a content type only if they could be misread."""
    match value:
        case NumberLiteral() | VerbatimScalar():
            return StoredSetting(str(value).encode(), LITERAL_CONTENT_TYPE)
        case bytes():
            return StoredSetting(value, BYTES_CONTENT_TYPE if is_utf8(value) else None)
        case str():
            data = value.encode()
            is_ambiguous = parse_boolean(data) is not None or _parses_as_json_list_or_object(value)
            return StoredSetting(data, TEXT_CONTENT_TYPE if is_ambiguous else None)
        case date() | time():
            return StoredSetting(value.isoformat().encode(), LITERAL_CONTENT_TYPE)
    return StoredSetting(_to_json(value).encode(), LITERAL_CONTENT_TYPE)


def _parses_as_json_list_or_object(text: str) -> bool:
    with suppress(ValueError):
        return isinstance(json.loads(text), list | dict)
    return False


def _to_json(value: Any) -> str:
    """Return a parsed value as compact JSON, in which numbers keep their digits. Raises ``ValueError``."""
    match value:
        case dict():
            fields = (f"{_to_json(name)}:{_to_json(item)}" for name, item in _stringify_keys(value).items())
            return f"{{{','.join(fields)}}}"
        case list():
            return f"[{','.join(map(_to_json, value))}]"
        case date() | time():
            return _to_json(value.isoformat())
        case NumberLiteral(value=int(number)):
            return str(number)
        case NumberLiteral(value=number) if math.isfinite(number):
            # JSON has neither +1.5 nor .5.
            return re.sub(r"^(-?)\.", r"\g<1>0.", str(value).removeprefix("+"))
        case None | int() | str():
            return json.dumps(value, ensure_ascii=False)
    raise ValueError(f"{value!s:.50} can't be stored as JSON: put it in quotes")
