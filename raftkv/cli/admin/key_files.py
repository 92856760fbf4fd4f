"""``raftkv import keys``: write the keys of a file from ``raftkv export`` or ``consul kv export``."""

from __future__ import annotations

import json
from base64 import b64decode
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import IO, Any, NamedTuple

import click

from raftkv import Client, Put, RaftkvError
from raftkv.base.text import format_count
from raftkv.base.text_files import decode_text
from raftkv.cli.options import with_client
from raftkv.cli.output import Failure, printable, reported, show
from raftkv.cli.progress import bar
from raftkv.client.requests import encode_json

_BATCH_KEYS = 1_000
_BATCH_BYTES = 512 << 10

_FIELDS = frozenset({"key", "key_base64", "value", "value_base64", "content_type"})

# A message names at most this many keys.
_NAMED_KEYS = 5

# Consul marks the keys of locks and of semaphores with these flags.
_CONSUL_LOCK_FLAGS = (3304740253564472344, 16210313421097356768)


class Entry(NamedTuple):
    key: bytes
    value: bytes
    content_type: str | None = None

    # Only Consul's exports have flags.
    flags: int = 0


@click.command("keys")
@click.argument("file", type=click.File("rb"))
@click.option("--dry-run", is_flag=True, help="Only check the file.")
@with_client("30s", "How long to try each step until a node responds.", writes=True)
def import_keys(*, file: IO[bytes], dry_run: bool, client: Client, output: str) -> None:
    """Write the keys in FILE, from raftkv export or consul kv export.

    If FILE is "-", it is read from standard input. Existing keys are overwritten, and all others stay. The
    whole file is checked first. An interrupted import can be run again.
    """
    entries = _read(file.read())
    warnings = list(_warnings(entries))
    for warning in warnings:
        click.echo(f"Warning: {warning}.", err=True)
    if not dry_run:
        _write(client, entries, output)
    text = f"{'would import' if dry_run else 'imported'} {format_count(len(entries), 'key')}"
    show({"keys": len(entries), "dry_run": dry_run, "warnings": warnings}, output, text)


def _read(data: bytes) -> list[Entry]:
    """Parse and check an exported file. Raises ``Failure`` if it is invalid."""
    entries: list[Entry] = []
    place = "the file"
    try:
        text = decode_text(data)
    except UnicodeDecodeError:
        text = None
    # JSON never contains a zero byte.
    if text is None or "\0" in text[:100]:
        raise Failure(
            "nothing was imported: the file isn't text in UTF-8. Save it as UTF-8. If it is a backup, "
            "use: raftkv export --backup FILE | raftkv import keys -"
        )
    try:
        if text.lstrip().startswith("["):
            for number, fields in enumerate(json.loads(text), 1):
                place = f"entry {number}"
                entries.append(_checked(_consul_entry(fields)))
        else:
            for number, line in enumerate(text.split("\n"), 1):
                place = f"line {number}"
                entries += [_checked(_raftkv_entry(json.loads(line)))] if line.strip() else []
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        reason = f"the field {error} is missing" if isinstance(error, KeyError) else error
        raise Failure(f"nothing was imported: {place} is not from an export: {reason}") from None
    if repeated := [key for key, count in Counter(each.key for each in entries).items() if count > 1]:
        raise Failure(
            f"nothing was imported: the file has {_named(repeated)} more than once. If they are from several "
            "namespaces or partitions of Consul, export each one by itself, and give its keys a prefix"
        )
    return entries


def _consul_entry(fields: Any) -> Entry:
    key = _text(fields, "key")
    # Many words are valid base64, so only this field tells Consul's export from an array that has plain text.
    if "flags" not in fields:
        raise ValueError(
            "an array must be from consul kv export, whose entries have flags, and values in base64. For "
            'plain text, write one object on each line, without an array: {"key": "color", "value": "blue"}'
        )
    value = b"" if fields["value"] is None else b64decode(_text(fields, "value"), validate=True)
    return Entry(key, value, flags=int(fields["flags"]))


def _raftkv_entry(fields: Any) -> Entry:
    key, value = (
        b64decode(fields[f"{name}_base64"], validate=True)
        if f"{name}_base64" in fields
        else _text(fields, name)
        for name in ("key", "value")
    )
    # Such a line may be from Consul or etcd, whose values are in base64.
    if unknown := sorted(fields.keys() - _FIELDS):
        raise ValueError(
            f"raftkv export writes no field {unknown[0]!r}. A line has key, value, and perhaps content_type. "
            "If the key or the value is in base64, name it key_base64 or value_base64"
        )
    return Entry(key, value, fields.get("content_type"))


def _text(fields: Any, name: str) -> bytes:
    if not isinstance(fields, dict):
        raise TypeError("it must be a JSON object")
    if not isinstance(text := fields[name], str):
        raise TypeError(f"the field {name!r} must be a string")
    return text.encode()


def _checked(entry: Entry) -> Entry:
    if not entry.key:
        raise ValueError("a key must not be empty")
    if not isinstance(entry.content_type, str | None):
        raise TypeError("a content type must be text")
    return entry


def _warnings(entries: Sequence[Entry]) -> Iterator[str]:
    if locks := [each.key for each in entries if each.flags in _CONSUL_LOCK_FLAGS]:
        yield f"Consul's locks and semaphores become permanent keys, without their sessions: {_named(locks)}"
    if flagged := [each.key for each in entries if each.flags]:
        yield f"raftkv has no flags, so those of {_named(flagged)} are dropped"


def _named(keys: Sequence[bytes]) -> str:
    names = ", ".join(printable(key[:100]) for key in keys[:_NAMED_KEYS])
    return f"{format_count(len(keys), 'key')} ({names}{', ...' if len(keys) > _NAMED_KEYS else ''})"


def _write(client: Client, entries: Sequence[Entry], output: str) -> None:
    written = 0
    try:
        with reported(client.endpoints, "Run the import again"), bar("keys", len(entries), output) as advance:
            for puts in _batches(entries):
                # A single key is sent without JSON, in which a large value may exceed the size limit of a
                # request.
                if len(puts) == 1:
                    client.put(puts[0].key, puts[0].value, content_type=puts[0].content_type)
                else:
                    for result in client.batch(puts).results:
                        if isinstance(result, RaftkvError):
                            raise result
                written += len(puts)
                advance(len(puts))
    except BaseException:
        if written:
            click.echo(f"The first {written:,} of {len(entries):,} keys are imported.", err=True)
        raise


def _batches(entries: Sequence[Entry]) -> Iterator[list[Put]]:
    puts: list[Put] = []
    size_bytes = 0
    for key, value, content_type, _ in entries:
        more_bytes = len(encode_json((put := Put(key, value, content_type)).document()))
        if puts and (len(puts) == _BATCH_KEYS or size_bytes + more_bytes > _BATCH_BYTES):
            yield puts
            puts = []
            size_bytes = 0
        puts.append(put)
        size_bytes += more_bytes
    if puts:
        yield puts
