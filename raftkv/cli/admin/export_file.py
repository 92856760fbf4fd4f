"""Parsing of a file written by ``raftkv export`` or ``consul kv export``."""

import codecs
import json
import re
from base64 import b64decode
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import IO, Any, NamedTuple

from raftkv.base.durations import to_seconds
from raftkv.base.json_fields import load_json
from raftkv.base.text import format_count, format_size
from raftkv.base.timestamps import parse_date_and_time
from raftkv.cli.output import CliError, escape_bytes
from raftkv.cli.text_input import explain_syntax_error
from raftkv.protocol.limits import MAX_CONTENT_TYPE_CHARS, MIN_TTL_MS

_EXPORT_FIELDS = frozenset(
    {"key", "key_base64", "value", "value_base64", "content_type", "expires_at", "ttl"}
)

# Maximum number of keys to list in a warning or an error.
_MAX_SHOWN_KEYS = 5
_MAX_SHOWN_KEY_BYTES = 100

_ADVICE_FOR_BACKUPS = "If it is a backup, use: raftkv export --backup FILE | raftkv import keys -"

_CHUNK_BYTES = 1 << 20
# Enough for the largest value that a node can accept, even if each byte is escaped as in \u0001.
_MAX_LINE_CHARS = 100 << 20

_ENTRY_START = re.compile(r"[^\s,\]]")


class ExportEntry(NamedTuple):
    key: bytes
    value: bytes
    # Where the entry begins in the file.
    line: int
    content_type: str | None = None

    # Only Consul's exports have flags.
    flags: int = 0

    # A Unix time, or None for a permanent key.
    expires_at_s: float | None = None
    # What a touch restarts. Exports of 0.10.0 don't have it.
    ttl_s: float | None = None

    def describe(self) -> str:
        return f"the key {_format_key(self.key)} in line {self.line}"


def read_export(file: IO[bytes]) -> list[ExportEntry]:
    """Parse and validate an export: a JSON array from Consul, or JSON Lines from raftkv.

    Raises ``CliError`` if the file is invalid.
    """
    entries = _parse_entries(_read_text_chunks(file))
    _reject_duplicate_keys(entries)
    return entries


def _read_text_chunks(file: IO[bytes]) -> Iterator[str]:
    chunks = iter(partial(file.read, _CHUNK_BYTES), b"")
    first_chunk = next(chunks, b"")
    try:
        yield from codecs.iterdecode(chain([first_chunk], chunks), json.detect_encoding(first_chunk))
    except UnicodeDecodeError:
        raise CliError(
            f"nothing was imported: the file isn't UTF-8 text. Save it as UTF-8. {_ADVICE_FOR_BACKUPS}"
        ) from None


def _split_lines(chunks: Iterable[str]) -> Iterator[tuple[int, str]]:
    """Yield each line's number and text. Raises ``CliError`` as soon as a line is too long."""
    line, length = 1, 0
    parts: list[str] = []
    for chunk in chunks:
        for index, part in enumerate(chunk.split("\n")):
            if index:
                yield line, "".join(parts)
                line, length, parts = line + 1, 0, []
            parts.append(part)
            length += len(part)
            if length > _MAX_LINE_CHARS:
                raise CliError(
                    f"nothing was imported: line {line} has more than {format_size(_MAX_LINE_CHARS)} (a "
                    f"fixed limit). An export has one JSON object on each line. {_ADVICE_FOR_BACKUPS}"
                )
    yield line, "".join(parts)


def _parse_entries(chunks: Iterator[str]) -> list[ExportEntry]:
    entries: list[ExportEntry] = []
    error_location = "the file"
    fields: Any = None
    first_chunk = next(chunks, "")
    chunks = chain([first_chunk], chunks)
    try:
        if first_chunk.lstrip().startswith("["):
            text = "".join(chunks)
            for number, (fields, line) in enumerate(
                zip(load_json(text), _find_entry_lines(text), strict=True), 1
            ):
                error_location = f"entry {number} in line {line}"
                entries.append(_validate_entry(_parse_consul_entry(fields, line)))
        else:
            for line, line_text in _split_lines(chunks):
                error_location, fields = f"line {line}", None
                if line_text.strip():
                    fields = load_json(line_text)
                    entries.append(_validate_entry(_parse_raftkv_entry(fields, line)))
    except json.JSONDecodeError as error:
        # In a line of JSON Lines, the parser's own line number is always 1.
        position = f"line {error.lineno}, " if error.lineno > 1 else ""
        message = f"{error_location} isn't JSON ({position}column {error.colno}: {error.msg})"
        message += explain_syntax_error(error)
        if not entries:
            message += (
                ". An export has one JSON object on each line, or is an array from Consul. For settings in "
                f"YAML, TOML or nested JSON, use raftkv sync. {_ADVICE_FOR_BACKUPS}"
            )
        raise CliError(f"nothing was imported: {message}") from None
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        reason = f"the field {error} is missing" if isinstance(error, KeyError) else error
        if isinstance(fields, dict) and isinstance(key := fields.get("key"), str) and key:
            error_location += f" (the key {_format_key(key.encode(errors='backslashreplace'))})"
        raise CliError(f"nothing was imported: {error_location} is not from an export: {reason}") from None
    return entries


def _find_entry_lines(text: str) -> Iterator[int]:
    """Yield the line in which each entry of a valid JSON array begins."""
    decoder = json.JSONDecoder()
    line, previous_start, end = 1, 0, text.index("[") + 1
    while entry := _ENTRY_START.search(text, end):
        line += text.count("\n", previous_start, entry.start())
        yield line
        previous_start = entry.start()
        _, end = decoder.raw_decode(text, previous_start)


def _reject_duplicate_keys(entries: Sequence[ExportEntry]) -> None:
    key_counts = Counter(entry.key for entry in entries)
    if duplicates := [key for key, count in key_counts.items() if count > 1]:
        first, second, *_ = (entry for entry in entries if entry.key == duplicates[0])
        raise CliError(
            f"nothing was imported: the file has {format_key_list(duplicates)} more than once: "
            f"{second.describe()} is also in line {first.line}. If they are from several namespaces or "
            "partitions of Consul, export each one separately, and give its keys a prefix"
        )


def _parse_consul_entry(fields: Any, line: int) -> ExportEntry:
    key = _require_string_field(fields, "key")
    # Many plain words are also valid base64, so only the "flags" field distinguishes a Consul export from an
    # array with plain-text values.
    if "flags" not in fields:
        raise ValueError(
            "an array must be from consul kv export, whose entries have flags, and values in base64. For "
            'plain text, write one object on each line, without an array: {"key": "color", "value": "blue"}'
        )
    value = (
        b"" if fields["value"] is None else b64decode(_require_string_field(fields, "value"), validate=True)
    )
    return ExportEntry(key, value, line, flags=int(fields["flags"]))


def _decode_text_or_base64_field(fields: Any, name: str) -> bytes:
    if f"{name}_base64" in fields:
        if name in fields:
            raise ValueError(f"it has both {name} and {name}_base64: delete one")
        return b64decode(fields[f"{name}_base64"], validate=True)
    return _require_string_field(fields, name)


def _parse_raftkv_entry(fields: Any, line: int) -> ExportEntry:
    if isinstance(fields, dict) and "header" in fields and "key" not in fields:
        raise ValueError("it is the output of etcdctl. To copy keys from etcd, see raftkv import etcd --help")
    key = _decode_text_or_base64_field(fields, "key")
    value = _decode_text_or_base64_field(fields, "value")
    # Reject unknown fields, because the line may come from Consul or etcd, whose values are base64-encoded.
    if unknown := sorted(fields.keys() - _EXPORT_FIELDS):
        raise ValueError(
            f"raftkv export writes no field {unknown[0]!r}. A line has key, value, and perhaps content_type, "
            "expires_at and ttl. If the key or the value is in base64, name it key_base64 or value_base64"
        )
    expires_at_s = _parse_expiry_time(fields) if "expires_at" in fields else None
    if "ttl" in fields and expires_at_s is None:
        raise ValueError("ttl needs expires_at, the time at which the key ends unless it is touched")
    ttl_s = _parse_ttl_s(fields["ttl"]) if "ttl" in fields else None
    return ExportEntry(key, value, line, fields.get("content_type"), expires_at_s=expires_at_s, ttl_s=ttl_s)


def _parse_ttl_s(duration: object) -> float:
    if (ttl_s := to_seconds(duration)) < MIN_TTL_MS / 1000:
        raise ValueError(f"ttl must be at least {MIN_TTL_MS}ms")
    return ttl_s


def _parse_expiry_time(fields: Any) -> float:
    expires_at = parse_date_and_time(_require_string_field(fields, "expires_at").decode())
    if expires_at.tzinfo is None:
        raise ValueError("expires_at needs a time zone, as in 2027-01-05T09:20:00Z")
    return expires_at.timestamp()


def _require_string_field(fields: Any, name: str) -> bytes:
    """Return the string ``fields[name]`` as UTF-8. Raises ``KeyError`` or ``TypeError``."""
    if not isinstance(fields, dict):
        raise TypeError("it must be a JSON object")
    if not isinstance(text := fields[name], str):
        raise TypeError(f"the field {name!r} must be a string")
    return text.encode()


def _validate_entry(entry: ExportEntry) -> ExportEntry:
    if not entry.key:
        raise ValueError("a key must not be empty")
    if not isinstance(entry.content_type, str | None):
        raise TypeError("a content type must be text")
    if entry.content_type and (
        len(entry.content_type) > MAX_CONTENT_TYPE_CHARS or not entry.content_type.isprintable()
    ):
        raise ValueError(f"a content type must be printable, at most {MAX_CONTENT_TYPE_CHARS} characters")
    return entry


def format_key_list(keys: Sequence[bytes]) -> str:
    names = ", ".join(map(_format_key, keys[:_MAX_SHOWN_KEYS]))
    return f"{format_count(len(keys), 'key')} ({names}{', ...' if len(keys) > _MAX_SHOWN_KEYS else ''})"


def _format_key(key: bytes) -> str:
    return escape_bytes(key[:_MAX_SHOWN_KEY_BYTES]) + ("..." if len(key) > _MAX_SHOWN_KEY_BYTES else "")
