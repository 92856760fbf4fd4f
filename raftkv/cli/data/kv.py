"""``put``, ``get``, ``delete``, ``list``: keys and values for people and scripts.

Values are bytes: ``get`` writes exactly what ``put`` was given.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Mapping
from itertools import count as numbers
from itertools import islice
from typing import Any

import click

from raftkv.cli.cluster import Cluster
from raftkv.cli.options import (
    cluster_options,
    combined,
    duration_text,
    lease_option,
    once_option,
    raw_bytes,
    raw_key,
)
from raftkv.cli.output import (
    Failure,
    counted,
    on_terminal,
    print_json,
    print_rows,
    printable,
    show,
)
from raftkv.cli.progress import bar
from raftkv.client import requests
from raftkv.client.encoding import read_field
from raftkv.client.requests import Query
from raftkv.errors import KeyNotFound

PAGE_ITEMS = 100  # of up to 1 MiB each
PAGE_KEYS = 1_000
TERMINAL_ITEMS = 1_000  # more don't help on a screen; a pipe or --limit gets them all
PREVIEW_CHARACTERS = 60

REVISION = "Only if the key was last changed at revision N."


@click.command()
@click.argument("key", callback=raw_key)
@click.argument("value", callback=raw_bytes)
@click.option("--if-revision", type=click.IntRange(min=0), metavar="N", help=REVISION)
@click.option("--if-absent", is_flag=True, help="Only if the key doesn't exist.")
@click.option(
    "--ttl",
    callback=duration_text,
    metavar="DURATION",
    help="Delete the key after this time: 500ms, 30s, 5m, 2h.",
)
@lease_option("Attach the key to this lease.")
@click.option("--content-type", metavar="TYPE", help="Store the type of the value, such as text/plain.")
@once_option
@cluster_options
def put(key: bytes, value: bytes, cluster: Cluster, output: str, **options: Any) -> None:
    """Set KEY to VALUE.

    If VALUE is "-", it is read from standard input. Write "--" before a key or value that begins with a dash.
    """
    if options["if_absent"] and options["if_revision"] is not None:
        raise click.UsageError("Use either --if-revision or --if-absent.")
    if options["ttl"] is not None and options["lease"] is not None:
        raise click.UsageError("Use either --ttl or --lease.")
    if value == b"-":
        value = sys.stdin.buffer.read()
    done = cluster.call(requests.put(key, value, **options))
    what = "created" if done.get("created") else "replaced"
    with_lease = f", lease {done['lease']}" if done.get("lease") else ""
    place = f"revision {done.get('revision')}, version {done.get('version')}{with_lease}"
    show(done, output, f"{what} {printable(key)} ({place})")


freshness_options = combined(  # see ``_freshness``
    click.option(
        "--consistency",
        type=click.Choice(["linearizable", "lease", "stale"]),
        default="linearizable",
        help="How fresh the data must be. lease: trust the leader's clock to save a round trip. "
        "stale: the data of one node, without a quorum.",
    ),
    click.option(
        "--max-staleness",
        callback=duration_text,
        metavar="DURATION",
        help="With --consistency stale: reject data that may be older (500ms, 5s).",
    ),
    click.option(
        "--min-revision", type=click.IntRange(min=1), metavar="N", help="Wait until the node has revision N."
    ),
    click.option("--revision", type=click.IntRange(min=1), metavar="N", help="Read the state at revision N."),
)


def _freshness(**options: Any) -> Query:
    if options["max_staleness"] is not None and options["consistency"] != "stale":
        raise click.UsageError("Use --max-staleness with --consistency stale.")
    return requests.freshness(**options)


@click.command()
@click.argument("key", callback=raw_key)
@freshness_options
@cluster_options
def get(key: bytes, cluster: Cluster, output: str, **freshness: Any) -> None:
    """Print the value of KEY.

    The value is written unchanged, without a newline. --output json adds its revisions. Exits with 1 if the
    key doesn't exist.
    """
    try:
        found = cluster.call(requests.get(key, _freshness(**freshness)))
    except KeyNotFound:
        raise Failure(f"there is no key {printable(key)}") from None
    if output == "json":
        print_json(found)
        return
    value = read_field(found, "value")
    sys.stdout.buffer.write(value)
    sys.stdout.buffer.flush()
    if on_terminal() and value and not value.endswith(b"\n"):
        click.echo(err=True)  # NB: not on stdout, which gets the value and nothing else


@click.command()
@click.argument("key", callback=raw_key)
@click.option("--prefix", is_flag=True, help="Delete all keys that begin with KEY.")
@click.option(
    "--end", callback=raw_bytes, metavar="END", help="Delete all keys from KEY up to, but not including, END."
)
@click.option("--if-revision", type=click.IntRange(min=1), metavar="N", help=REVISION)
@once_option
@cluster_options
def delete(
    *,
    key: bytes,
    prefix: bool,
    end: bytes | None,
    if_revision: int | None,
    idempotency_key: str | None,
    cluster: Cluster,
    output: str,
) -> None:
    """Delete KEY, or a range of keys.

    It isn't an error if the key doesn't exist. Hundreds of keys or more may be deleted in several steps. If
    a step fails, run the command again.
    """
    if prefix + (end is not None) + (if_revision is not None) > 1:
        raise click.UsageError("Use only one of --prefix, --end and --if-revision.")
    if prefix or end:
        keys = requests.key_range(prefix=key) if prefix else requests.key_range(start=key, end=end)
        done = _delete_range(cluster, keys, idempotency_key, output)
        what = counted(done["deleted"], "key")
    else:
        done = cluster.call(requests.delete(key, if_revision=if_revision, idempotency_key=idempotency_key))
        what = printable(key)
        if not done.get("deleted"):
            show(done, output, f"there was no key {what}")
            return
    show(done, output, f"deleted {what} (revision {done.get('revision')})")


def _delete_range(cluster: Cluster, keys: Query, token: str | None, output: str) -> dict[str, Any]:
    """Delete all keys of a range, page by page."""
    deleted = 0
    try:
        with bar("keys deleted", _count(cluster, keys)["count"], output) as advance:
            for number in numbers(1):
                key = token if token is None or number == 1 else f"{token}/{number}"
                page = cluster.call(
                    requests.delete_range(keys, limit=requests.DELETED_KEYS, idempotency_key=key)
                )
                deleted += page["deleted"]
                advance(page["deleted"])
                if not page.get("more"):
                    break
    except BaseException:
        if deleted:
            click.echo(f"{deleted} keys are deleted, the others are still there", err=True)
        raise
    return {"deleted": deleted, "revision": page["revision"]}


def _count(cluster: Cluster, keys: Query, freshness: Query = ()) -> dict[str, Any]:
    found = cluster.call(requests.page(keys, freshness, limit=0, count=True))
    return {"count": found.get("count"), "revision": found.get("revision")}


@click.command("list")
@click.argument("prefix", callback=raw_bytes, default="")
@click.option("--start", callback=raw_bytes, metavar="KEY", help="List keys from KEY on, instead of PREFIX.")
@click.option("--end", callback=raw_bytes, metavar="KEY", help="List keys before KEY, instead of PREFIX.")
@click.option("--limit", type=click.IntRange(min=1), metavar="N", help="List up to N keys.")
@click.option("--keys-only", is_flag=True, help="Don't show the values.")
@click.option("--reverse", is_flag=True, help="Start with the last key.")
@click.option("--delimiter", callback=raw_bytes, help="Group keys into folders at this text, such as /.")
@click.option("--count", is_flag=True, help="Only show the number of keys.")
@freshness_options
@cluster_options
def list_keys(
    *,
    prefix: bytes,
    start: bytes | None,
    end: bytes | None,
    limit: int | None,
    keys_only: bool,
    reverse: bool,
    delimiter: bytes | None,
    count: bool,
    cluster: Cluster,
    output: str,
    **freshness: Any,
) -> None:
    """List the keys that begin with PREFIX, in order.

    On a terminal, it prints a table of up to 1,000 keys, or --limit. In a pipe, it prints a line for each
    key: the key, a tab and the value, with special characters escaped. --output json is exact.
    """
    if prefix and (start is not None or end is not None):
        raise click.UsageError("Use either PREFIX, or --start and --end.")
    keys = requests.key_range(start=start, end=end) or requests.key_range(prefix)
    query = _freshness(**freshness)
    if count:
        found = _count(cluster, keys, query)
        show(found, output, str(found["count"]))
        return
    is_table = output == "table" and on_terminal()
    items = _items(
        cluster,
        keys,
        limit=limit if limit is not None or not is_table else TERMINAL_ITEMS + 1,
        page_items=PAGE_KEYS if keys_only else PAGE_ITEMS,
        keys_only=requests.flag(keys_only),
        reverse=reverse,
        delimiter=delimiter or None,
        freshness=query,
    )
    if is_table:
        _print_table(items, keys_only, limit)
    elif output == "json":
        _print_array(items)
    else:
        for item in items:
            line = printable(_name(item))
            is_bare = keys_only or ("key" not in item and "key_base64" not in item)
            click.echo(line if is_bare else f"{line}\t{printable(read_field(item, 'value'))}")


def _items(
    cluster: Cluster, keys: Query, *, limit: int | None, page_items: int, reverse: bool, **options: Any
) -> Iterator[dict[str, Any]]:
    """The items of a range in the requested order, ``limit`` of them at most, ``page_items`` in each
    request. With a ``delimiter``, keys that contain it after the prefix are one folder: ``{"prefix"}``.
    ``options``: see ``requests.page``.
    """
    cursor: str | None = None
    left = limit
    while left is None or left > 0:
        size = page_items if left is None else min(left, page_items)
        request = requests.page(keys, limit=size, cursor=cursor, reverse=requests.flag(reverse), **options)
        document = cluster.call(request)
        found = _in_order(document, reverse=reverse)
        yield from found
        cursor = document.get("cursor")
        if cursor is None:
            return
        left = None if left is None else left - len(found)


def _in_order(document: dict[str, Any], *, reverse: bool) -> list[dict[str, Any]]:
    items, prefixes = document.get("items", ()), document.get("prefixes", ())
    folders = [{"prefix": each} if isinstance(each, str) else each for each in prefixes]
    return sorted((*items, *folders), key=_name, reverse=reverse) if folders else list(items)


def _name(item: Mapping[str, Any]) -> bytes:
    """The key of an item, or the prefix of a folder."""
    return read_field(item, "prefix") or read_field(item, "key")


def _print_array(items: Iterator[dict[str, Any]]) -> None:
    # One array, an item a line, written as it comes: it may be long.
    separator = "[\n"
    for item in items:
        click.echo(separator + json.dumps(item, ensure_ascii=False), nl=False)
        separator = ",\n"
    click.echo("[]" if separator == "[\n" else "\n]")


def _print_table(items: Iterator[dict[str, Any]], keys_only: bool, limit: int | None) -> None:
    columns = ("key",) if keys_only else ("key", "value", "revision", "version")
    rows = [
        (
            printable(_name(item)),
            _preview(read_field(item, "value")),
            str(item.get("mod_revision", "")),
            str(item.get("version", "")),
        )[: len(columns)]
        for item in (items if limit is not None else islice(items, TERMINAL_ITEMS))
    ]
    print_rows(columns, rows, empty="no keys", styles={"key": "cyan"}, numbers=("revision", "version"))
    if next(items, None) is not None:
        click.echo(f"... and more: give --limit N, or pipe it (first {TERMINAL_ITEMS:,} shown)", err=True)


def _preview(value: bytes) -> str:
    text = printable(value[: PREVIEW_CHARACTERS * 4])
    return text if len(text) <= PREVIEW_CHARACTERS else f"{text[: PREVIEW_CHARACTERS - 1]}…"
