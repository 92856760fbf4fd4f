"""``raftkv partitions NAME``: show or watch the assignment of work partitions to workers.

In a ``PartitionTable``, ``assigned`` lists the intended worker of every partition, and ``owners`` has only
the partitions that a worker currently holds. ``workers`` maps each worker's lease id, as a string, to the
value that describes the worker.
"""

from collections import defaultdict
from collections.abc import Iterator
from itertools import islice
from typing import Any

import click

from raftkv import Client
from raftkv.base.text import format_ranges
from raftkv.cli.client_log import show_client_warnings
from raftkv.cli.options import limit_option, parse_raw_bytes, pass_read_client
from raftkv.cli.output import CliError, escape_bytes, print_json, print_json_or_table, print_table
from raftkv.cli.signals import stop_quietly_on_interrupt
from raftkv.client.encoding import encode_bytes_field
from raftkv.client.recipes.base import build_recipe_prefix
from raftkv.client.recipes.partition_table import PartitionTable
from raftkv.client.results import Holder

WORKER_COLUMNS = ("worker", "lease", "count", "partitions")
OWNER_COLUMNS = ("partition", "worker", "lease", "fencing token")
STYLES = {"worker": "green"}
COLOURS = {"gained": "green", "lost": "red"}


def validate_partition_set_name(ctx: click.Context, parameter: click.Parameter, value: str) -> str:
    try:
        build_recipe_prefix("partitions", value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    return value


@click.command()
@click.argument("name", callback=validate_partition_set_name)
@click.argument("key", callback=parse_raw_bytes, required=False)
@click.option(
    "--watch", is_flag=True, help="Print each partition that a worker gains or loses, until Ctrl-C."
)
@limit_option
@pass_read_client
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
        _watch_partitions(client, name, limit, output)
        return
    table = client.partition_table(name)
    if not table.assigned:
        raise CliError(f"{name!r} has no partitions: no worker has joined yet")
    if key is not None:
        _show_key_owner(table, key, output)
    else:
        print_json_or_table(
            _partition_table_to_json(table),
            output,
            WORKER_COLUMNS,
            list(_format_worker_rows(table)),
            styles=STYLES,
        )


def _show_key_owner(table: PartitionTable, key: bytes, output: str) -> None:
    partition = table.partition_of(key)
    owner = table.owner_of(key)
    if output == "json":
        print_json(_partition_to_json(partition, owner))
    elif owner is not None:
        print_table(OWNER_COLUMNS, [_format_owner_row(partition, owner)], styles=STYLES)
    if owner is None:
        raise CliError(f"partition {partition} has no owner")


def _format_owner_row(partition: int, owner: Holder) -> tuple[str, ...]:
    return str(partition), escape_bytes(owner.value), str(owner.lease), str(owner.fencing_token)


def _format_worker_rows(table: PartitionTable) -> Iterator[tuple[str, ...]]:
    """Yield a row for each worker, and a row for the partitions without an owner."""
    partitions_by_lease = defaultdict[str, list[int]](list)
    unowned = []
    owners = table.owners
    for partition in range(len(table.assigned)):
        if partition in owners:
            partitions_by_lease[str(owners[partition].lease)].append(partition)
        else:
            unowned.append(partition)
    workers = table.workers
    for lease_id in sorted(workers, key=int):
        owned = partitions_by_lease[lease_id]
        yield escape_bytes(workers[lease_id]), lease_id, str(len(owned)), format_ranges(owned)
    if unowned:
        yield "", "", str(len(unowned)), format_ranges(unowned)


def _partition_table_to_json(table: PartitionTable) -> dict[str, Any]:
    owners = table.owners
    return {
        "workers": [
            {"lease": int(lease_id), **encode_bytes_field("value", value)}
            for lease_id, value in table.workers.items()
        ],
        "partitions": [
            _partition_to_json(partition, owners.get(partition)) for partition in range(len(table.assigned))
        ],
    }


def _partition_to_json(partition: int, owner: Holder | None) -> dict[str, Any]:
    if owner is None:
        return {"partition": partition, "owner": None}
    owner_json = {
        "lease": owner.lease,
        "fencing_token": owner.fencing_token,
        **encode_bytes_field("value", owner.value),
    }
    return {"partition": partition, "owner": owner_json}


# -- watch ---------------------------------------------------------------------------------------------------


def _watch_partitions(client: Client, name: str, limit: int | None, output: str) -> None:
    with (
        stop_quietly_on_interrupt(limit),
        show_client_warnings(),
        client.view(build_recipe_prefix("partitions", name)) as view,
        view.changes() as snapshots,
    ):
        tables = (PartitionTable(name, items) for items in snapshots)
        if output == "json":
            for document in islice(map(_partition_table_to_json, tables), limit):
                print_json(document)
        else:
            for line in islice(_iter_owner_change_lines(tables), limit):
                click.echo(line)


def _iter_owner_change_lines(tables: Iterator[PartitionTable]) -> Iterator[str]:
    """Yield a line for each ownership change between consecutive tables, with losses before gains."""
    previous: dict[int, Holder] = {}
    for table in tables:
        current = table.owners
        for partition, owner in previous.items():
            if current.get(partition) != owner:
                yield _format_change_line("lost", partition, owner)
        for partition, owner in current.items():
            if previous.get(partition) != owner:
                yield _format_change_line("gained", partition, owner)
        previous = current


def _format_change_line(label: str, partition: int, owner: Holder) -> str:
    return "\t".join((click.style(label, fg=COLOURS[label]), *_format_owner_row(partition, owner)))
