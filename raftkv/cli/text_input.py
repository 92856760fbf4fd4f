"""Reading the files and the standard input that are passed to commands."""

import json
import sys
import unicodedata
from typing import IO
lazy from tomllib import TOMLDecodeError

import click

from raftkv.base.text import format_size

MAX_REQUEST_BYTES = 16 << 20
"""No node accepts a larger value or request, whatever its options."""


def read_value(argument: bytes) -> bytes:
    """Return a VALUE argument, or standard input if it is "-". Raises ``click.UsageError``."""
    return _read_at_most(sys.stdin.buffer, MAX_REQUEST_BYTES) if argument == b"-" else argument


def read_text(file: IO[bytes], max_bytes: int | None = None) -> str:
    """Read and decode the whole file, in UTF-8, UTF-16 or UTF-32. Raises ``click.UsageError``."""
    data = file.read() if max_bytes is None else _read_at_most(file, max_bytes)
    try:
        return data.decode(json.detect_encoding(data))
    except UnicodeDecodeError:
        raise click.UsageError(f"{_get_name(file)} isn't UTF-8 text. Save it as UTF-8") from None


def explain_syntax_error(error: json.JSONDecodeError | TOMLDecodeError) -> str:
    """Return a sentence to append to a parser's message, if the text at its position shows the cause."""
    text = error.doc[error.pos : error.pos + 2]
    if isinstance(error, json.JSONDecodeError) and text.startswith(("//", "/*", "#")):
        return ". JSON has no comments: delete the one there"
    if isinstance(error, json.JSONDecodeError) and error.doc.startswith(("NaN", "Infinity"), error.pos):
        return ". JSON has no NaN or Infinity: write a number or a string there"
    # A space other than the ordinary one, an invisible character, or a typographic quote.
    if not text[:1].isascii() and unicodedata.category(text[0]) in ("Zs", "Cf", "Pi", "Pf"):
        character = f"{unicodedata.name(text[0]).lower()} (U+{ord(text[0]):04X})"
        return f". It has a {character} there, perhaps from pasted text: delete it, or type an ordinary one"
    return ""


def _read_at_most(file: IO[bytes], max_bytes: int) -> bytes:
    data = file.read(max_bytes + 1)
    if len(data) > max_bytes:
        raise click.UsageError(
            f"{_get_name(file)} is too large: it has more than {format_size(max_bytes)} (a fixed limit). "
            "Nothing was changed"
        )
    return data


def _get_name(file: IO[bytes]) -> str:
    name = getattr(file, "name", "<stdin>")
    return "standard input" if name == "<stdin>" else str(name)
