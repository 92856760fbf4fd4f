"""Parsing of .env files.

The syntax is that of python-dotenv. What shells, Docker Compose and python-dotenv read in different ways is
refused, if its author probably meant something else. No error quotes a value, which may be a secret.
"""

import os
import re
from collections.abc import Iterator, Mapping
from io import StringIO

from dotenv.parser import Binding, parse_stream

from raftkv.base.setting_types import StoredSetting
from raftkv.cli.data.sync_sources.limits import MAX_DEPTH, TOO_DEEP, SourceLimitError, Tally
from raftkv.cli.data.sync_sources.names import describe_invisible_edge, is_hidden_name

# A valid line, up to its closing quote. The parser doesn't report the quotes, and decodes the escapes.
_QUOTED_BINDING = re.compile(
    r"""\s* (?:export\s+)? (?:'[^']+'|[^=\s]+) \s*=[^\S\n]* (['"]) ((?:\\.|(?!\1).)*+)""",
    re.DOTALL | re.VERBOSE,
)
_NAME_AND_COLON = re.compile(r"\s*(?:export\s+)?[\w.-]+ *:(?!//)")
# What follows a backslash. "t" and "r" come with the next letter or digit, as at the start of a file name.
_ESCAPE = re.compile(r"\\(\$\{|[tr][^\W_]|.)", re.DOTALL)
_UNLIKELY_CONTROL_ESCAPE = re.compile(r"[abfv]|[tr].")
_DRIVE_AND_SINGLE_BACKSLASH = re.compile(r"[A-Za-z]:\\(?!\\)")
_SHELL_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_BARE_REFERENCE = re.compile(rf"\$({_SHELL_NAME.pattern})")
# Without its closing brace, it is ordinary text, as in a generated password.
_REFERENCE = re.compile(r"\$\{([^}]*)(\})?")

_KEEP_AS_TEXT = "To keep the text as it is, put the value in single quotes"


def parse_env_file(text: str) -> Iterator[tuple[bytes, StoredSetting]]:
    """Yield a ``(name, value)`` pair for each variable. Values are untyped.

    ``dotenv_values`` would only log a bad line, keep the last of two equal names, expand references within
    single quotes and from the environment, and replace unknown ones with nothing.
    """
    tally = Tally()
    lines_by_name: dict[str, int] = {}
    values: dict[str, str] = {}
    # Translate CRLF, also within quotes, as python-dotenv does when it opens a file.
    for binding in parse_stream(StringIO(text, newline=None)):
        name, value, line = binding.key, binding.value, _get_line(binding)
        if value is None and _NAME_AND_COLON.match(binding.original.string):
            raise ValueError(f"line {line} isn't NAME=VALUE: it has a colon after the name. Write = instead")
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
        quoted = _QUOTED_BINDING.match(binding.original.string)
        quote, written = quoted.groups() if quoted else ("", value)
        if problem := _describe_unclear_backslash(quote, written):
            raise ValueError(f"line {line} has {problem}")
        parts = [value] if quote == "'" else list(_expand_references(value, values, line))
        # Count before joining, because each line can multiply the size.
        tally.add(len(name) + sum(map(len, parts)))
        values[name] = "".join(parts)
        if name.startswith("."):
            continue
        if name.count("/") >= MAX_DEPTH:
            raise SourceLimitError(TOO_DEEP)
        if is_hidden_name(name.encode()) or "" in name.split("/"):
            raise ValueError(f"line {line}: a part of the name is empty, or begins with a dot: rename it")
        yield name.encode(), StoredSetting(values[name].encode())


def _describe_unclear_backslash(quote: str, written: str) -> str | None:
    """Return the problem and its remedy, if a backslash in a value as ``written`` may be misread."""
    if quote == "'":
        if "\\\\" in written:
            return (
                "two backslashes in single quotes, which some programs read as one: use double quotes, and "
                "write \\\\ for each backslash"
            )
        return None
    escaped = set(_ESCAPE.findall(written)) if quote else set()
    if "${" in escaped or (not quote and "\\${" in written):
        return (
            "a backslash before ${, which only some programs read as an escape. For a backslash and a "
            f"variable, write \\\\${{NAME}} in double quotes. {_KEEP_AS_TEXT}, without the escape"
        )
    if any(map(_UNLIKELY_CONTROL_ESCAPE.match, escaped)) or (
        quote and _DRIVE_AND_SINGLE_BACKSLASH.match(written)
    ):
        return (
            "a single backslash in double quotes, where it can begin a control character: write \\\\ for "
            f"each backslash, and type a tab as it is. {_KEEP_AS_TEXT}"
        )
    return None


def _expand_references(value: str, earlier: Mapping[str, str], line: int) -> Iterator[str]:
    """Yield the parts of ``value``, with ``${NAME}`` and ``${NAME:-default}`` replaced from ``earlier``."""
    if "$${" in value:
        raise ValueError(
            f"line {line} has $${{, which only some programs read as an escape. {_KEEP_AS_TEXT}, without "
            "the escape"
        )
    if any(name in earlier for name in _BARE_REFERENCE.findall(value)):
        raise ValueError(
            f"line {line} has $NAME with the name of an earlier line, which only some programs expand: write "
            f"${{NAME}}. {_KEEP_AS_TEXT}"
        )
    end = 0
    for reference in _REFERENCE.finditer(value):
        if not reference[2]:
            break
        name, has_default, default = reference[1].partition(":-")
        if "${" in default or not (name in earlier or _SHELL_NAME.fullmatch(name)):
            raise ValueError(
                f"line {line} has a ${{...}} that can't be expanded: write ${{NAME}} or ${{NAME:-default}}, "
                f"without nesting them. {_KEEP_AS_TEXT}"
            )
        if name not in earlier and os.environ.get(name, "") not in ("", default):
            way_out = f", or unset {name} to store the default" if has_default else ""
            raise ValueError(
                f"line {line} refers to {name}, which no earlier line defines. It is set in the environment, "
                f"whose values are never stored: write the value in the file{way_out}. {_KEEP_AS_TEXT}"
            )
        if name not in earlier and not has_default:
            raise ValueError(
                f"line {line} has a ${{NAME}} that no earlier line defines: define it above, or write "
                f"${{NAME:-default}}. {_KEEP_AS_TEXT}"
            )
        yield value[end : reference.start()]
        yield earlier.get(name) or default
        end = reference.end()
    yield value[end:]


def _get_line(binding: Binding) -> int:
    """Return the line of a binding, whose own position is that of the blank lines before it."""
    text, line = binding.original
    return line + text.count("\n", 0, len(text) - len(text.lstrip()))
