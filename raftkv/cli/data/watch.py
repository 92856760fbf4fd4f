"""``raftkv watch``: changes as they happen."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from itertools import islice
from typing import Any

import click

from raftkv.cli.cluster import PATIENCE_S, Cluster
from raftkv.cli.options import cluster_options, limit_option, raw_bytes
from raftkv.cli.output import Failure, on_terminal, print_json, printable
from raftkv.client.encoding import read_field
from raftkv.client.requests import Query, flag, query_of
from raftkv.errors import RevisionCompacted

COLOURS = {"put": "green", "delete": "red"}


@click.command()
@click.argument("prefix", callback=raw_bytes, default="")
@click.option("--key", callback=raw_bytes, metavar="KEY", help="Watch a single key, instead of PREFIX.")
@click.option(
    "--from",
    "first",
    type=click.IntRange(min=1),
    metavar="N",
    help="Start with the changes of revision N. Default: new changes.",
)
@click.option("--prev", is_flag=True, help="With --output json: add the previous value.")
@limit_option
@cluster_options
def watch(
    *,
    prefix: bytes,
    key: bytes | None,
    first: int | None,
    prev: bool,
    limit: int | None,
    cluster: Cluster,
    output: str,
) -> None:
    """Follow changes of the keys that begin with PREFIX.

    Each line has the revision, "put" or "delete", the key and the value, separated by tabs. No change is
    lost or repeated if the node fails. Ctrl-C stops it.
    """
    if key is not None and prefix:
        raise click.UsageError("Use either PREFIX or --key.")
    keys = query_of(prefix=prefix) if key is None else query_of(key=key)
    query, start = (*keys, *query_of(prev=flag(prev))), query_of(**{"from": first})
    with following(cluster, "/v1/watch", query, start=start) as events:
        try:
            for event in islice((each for each in events if each["event"] != "progress"), limit):
                _print(event, output)
        except RevisionCompacted as error:
            oldest = error.extra.get("oldest")
            why = "compacted, or from before the cluster was restored"
            raise Failure(
                f"the changes before revision {oldest} are {why}: read the current state, and watch "
                f"with --from {oldest} or later"
            ) from error


@contextmanager
def following(
    cluster: Cluster, path: str, query: Query, **options: Any
) -> Iterator[Iterator[dict[str, Any]]]:
    """The events of a stream: see ``Cluster.events``. Ctrl-C ends the block without an error."""
    events = cluster.events(path, query, patience=PATIENCE_S, on_moved=_say_that_it_moved, **options)
    with closing(events), suppress(KeyboardInterrupt):
        yield events


def _say_that_it_moved(why: str) -> None:
    if on_terminal():
        click.echo(f"{why}. Continuing at another node", err=True)


def _print(event: dict[str, Any], output: str) -> None:
    if output == "json":
        print_json(event)
        return
    kind = event["event"]
    shown = click.style(kind, fg=COLOURS.get(kind))
    fields = [str(event["revision"]), shown, printable(read_field(event, "key"))]
    if kind == "put":
        fields.append(printable(read_field(event, "value")))
    click.echo("\t".join(fields))
