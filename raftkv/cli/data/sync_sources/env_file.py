"""Parsing of .env files."""

from collections.abc import Iterator
from io import StringIO

from dotenv.parser import Binding, parse_stream

from raftkv.base.setting_types import StoredSetting
from raftkv.cli.data.sync_sources.limits import MAX_DEPTH, TOO_DEEP, SourceLimitError, Tally
from raftkv.cli.data.sync_sources.names import describe_invisible_edge, is_hidden_name


def parse_env_file(text: str) -> Iterator[tuple[bytes, StoredSetting]]:
    """Yield a ``(name, value)`` pair for each variable. Values are untyped, and aren't expanded.

    ``dotenv_values`` would only log a bad line, and keep the last of two equal names. No error quotes a bad
    line, which may be part of a secret.
    """
    tally = Tally()
    lines_by_name: dict[str, int] = {}
    # Translate CRLF, also within quotes, as python-dotenv does when it opens a file.
    for binding in parse_stream(StringIO(text, newline=None)):
        name, value, line = binding.key, binding.value, _get_line(binding)
        if binding.error:
            raise ValueError(
                f"line {line} isn't NAME=VALUE: check its quotes, or put # before it to make it a comment"
            )
        if name is None:
            continue
        if problem := describe_invisible_edge(name):
            raise ValueError(f"line {line}: a name {problem}, perhaps from pasted text: delete it")
        if value is None:
            raise ValueError(
                f"line {line} has no =. For an empty value, write NAME=. Put a value of several lines in "
                "quotes"
            )
        if (first_line := lines_by_name.setdefault(name, line)) != line:
            raise ValueError(f"line {line}: {name!r} is also in line {first_line}: delete one")
        tally.add(len(name) + len(value))
        if name.startswith("."):
            continue
        if name.count("/") >= MAX_DEPTH:
            raise SourceLimitError(TOO_DEEP)
        if is_hidden_name(name.encode()) or "" in name.split("/"):
            raise ValueError(f"line {line}: a part of the name is empty, or begins with a dot: rename it")
        yield name.encode(), StoredSetting(value.encode())


def _get_line(binding: Binding) -> int:
    """Return the line of a binding, whose own position is that of the blank lines before it."""
    text, line = binding.original
    return line + text.count("\n", 0, len(text) - len(text.lstrip()))
