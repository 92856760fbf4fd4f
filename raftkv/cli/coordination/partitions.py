"""``raftkv partitions NAME``: which worker owns which partitions."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from itertools import islice
from typing import Any

import click

from raftkv import Client
from raftkv.base.text import format_ranges
from raftkv.cli.client_log import warnings_shown
from raftkv.cli.options import limit_option, raw_bytes, read_options
from raftkv.cli.output import Failure, print_json, print_rows, printable, show_rows
from raftkv.cli.signals import until_stopped
from raftkv.client.encoding import encode_field
from raftkv.client.recipes.base import build_recipe_prefix
from raftkv.client.recipes.partition_table import PartitionTable
from raftkv.client.results import Holder

WORKERS = ("worker", "lease", "count", "partitions")
OWNER = ("partition", "worker", "lease", "fencing token")
STYLES = {"worker": "green"}
COLOURS = {"gained": "green", "lost": "red"}


def partition_name(ctx: click.Context, parameter: click.Parameter, value: str) -> str:
    try:
        build_recipe_prefix("partitions", value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    return value


@click.command()
@click.argument("name", callback=partition_name)
@click.argument("key", callback=raw_bytes, required=False)
@click.option(
    "--watch", is_flag=True, help="Print each partition that a worker gains or loses, until Ctrl-C."
)
@limit_option
@read_options
def partitions(
    *, name: str, key: bytes | None, watch: bool, limit: int | None, client: Client, output: str
) -> None:
    """Show which worker owns which partition of NAME.

    Workers are client processes that share some work. The work is divided into partitions, each with one
    owner.

    With a KEY, show only the owner of its partition, with the fencing token.

    Each line of --watch has "gained" or "lost", the partition, the worker, its lease and the fencing token,
    separated by tabs. --output json prints everything, after each change.
    """
    if watch:
        if key is not None:
            raise click.UsageError("Use either KEY or --watch.")
        _watch(client, name, limit, output)
        return
    table = client.partition_table(name)
    if not table.assigned:
        raise Failure(f"{name!r} has no partitions: no worker has joined yet")
    if key is not None:
        _show_owner(table, key, output)
    else:
        show_rows(_document(table), output, WORKERS, list(_shares(table)), styles=STYLES)


def _show_owner(table: PartitionTable, key: bytes, output: str) -> None:
    number = table.partition_of(key)
    owner = table.owner_of(key)
    if output == "json":
        print_json(_entry(number, owner))
    elif owner is not None:
        print_rows(OWNER, [_cells(number, owner)], styles=STYLES)
    if owner is None:
        raise Failure(f"partition {number} has no owner")


def _cells(number: int, owner: Holder) -> tuple[str, ...]:
    return str(number), printable(owner.value), str(owner.lease), str(owner.fencing_token)


def _shares(table: PartitionTable) -> Iterator[tuple[str, ...]]:
    """Yield a row for each worker, and a row for the partitions without an owner."""
    shares = defaultdict[str, list[int]](list)
    owners = table.owners
    for number in range(len(table.assigned)):
        shares[str(owners[number].lease) if number in owners else ""].append(number)
    for worker, value in sorted(table.workers.items(), key=lambda each: int(each[0])):
        yield printable(value), worker, str(len(shares[worker])), format_ranges(shares[worker])
    if shares[""]:
        yield "", "", str(len(shares[""])), format_ranges(shares[""])


def _document(table: PartitionTable) -> dict[str, Any]:
    owners = table.owners
    return {
        "workers": [
            {"lease": int(worker), **encode_field("value", value)} for worker, value in table.workers.items()
        ],
        "partitions": [_entry(number, owners.get(number)) for number in range(len(table.assigned))],
    }


def _entry(number: int, owner: Holder | None) -> dict[str, Any]:
    if owner is None:
        return {"partition": number, "owner": None}
    shown = {"lease": owner.lease, "fencing_token": owner.fencing_token, **encode_field("value", owner.value)}
    return {"partition": number, "owner": shown}


# -- watch ---------------------------------------------------------------------------------------------------


def _watch(client: Client, name: str, limit: int | None, output: str) -> None:
    with (
        until_stopped(limit),
        warnings_shown(),
        client.view(build_recipe_prefix("partitions", name)) as view,
        view.changes() as states,
    ):
        tables = (PartitionTable(name, items) for items in states)
        if output == "json":
            for document in islice(map(_document, tables), limit):
                print_json(document)
        else:
            for line in islice(_moves(tables), limit):
                click.echo(line)


def _moves(tables: Iterator[PartitionTable]) -> Iterator[str]:
    before: dict[int, Holder] = {}
    for table in tables:
        now = table.owners
        for word, old, new in (("lost", before, now), ("gained", now, before)):
            for number, owner in old.items():
                if new.get(number) != owner:
                    yield "\t".join((click.style(word, fg=COLOURS[word]), *_cells(number, owner)))
        before = now
