"""``raftkv watch``: print key changes as they happen."""

from contextlib import closing
from itertools import islice
from typing import Any

import click

from raftkv import Client, Event
from raftkv.cli.client_log import show_client_warnings
from raftkv.cli.options import (
    limit_option,
    parse_raw_bytes,
    pass_long_running_read_client,
    point_in_time_option,
)
from raftkv.cli.output import (
    CliError,
    escape_bytes,
    escape_text,
    is_stdout_terminal,
    print_json,
    print_message,
)
from raftkv.cli.prefixes import KeyPrefixCommand, prefix_option
from raftkv.cli.signals import stop_quietly_on_interrupt
from raftkv.errors import RevisionCompacted

COLOURS = {"put": "green", "delete": "red"}


def _report_failover(reason: str) -> None:
    if is_stdout_terminal():
        print_message(f"{reason}. Reconnecting to another node", err=True)


STREAM_OPTIONS: dict[str, Any] = {"on_moved": _report_failover}
"""Client keyword arguments shared by the CLI commands that follow a stream."""


@click.command(cls=KeyPrefixCommand)
@click.argument("prefix", callback=parse_raw_bytes, required=False)
@prefix_option("Watch the keys that begin with PREFIX. Default: all keys.")
@click.option(
    "--key", callback=parse_raw_bytes, metavar="KEY", help="Watch a single key, instead of --prefix."
)
@point_in_time_option(
    "--from", "since", help_text="Start with the changes since this point in time, instead of only new ones"
)
@click.option("--prev", is_flag=True, help="With --output json: add the previous value.")
@limit_option
@pass_long_running_read_client
def watch(
    *,
    prefix: bytes,
    key: bytes | None,
    since: str | None,
    prev: bool,
    limit: int | None,
    client: Client,
    output: str,
) -> None:
    """Follow changes of the keys that begin with PREFIX.

    Each line has the revision, "put" or "delete", the key and the value, separated by tabs. No change is
    lost or repeated if the node fails. Ctrl-C stops it.
    """
    if key is not None and prefix:
        raise click.UsageError("Use either --prefix or --key.")
    start_revision = None if since is None else _resolve_start_revision(client, key, prefix, since)
    changes = client.watch(
        key,
        prefix=prefix if key is None else None,
        from_revision=start_revision,
        previous=prev,
        **STREAM_OPTIONS,
    )
    with stop_quietly_on_interrupt(limit), show_client_warnings(), closing(changes):
        try:
            for event in islice(changes, limit):
                _print_event(event, output)
        except RevisionCompacted as error:
            oldest = error.extra.get("oldest")
            reason = "compacted, or from before the cluster was restored"
            raise CliError(
                f"the changes before revision {oldest} are {reason}: read the current state, and watch "
                f"with --from {oldest} or later"
            ) from error


def _resolve_start_revision(client: Client, key: bytes | None, prefix: bytes, since: str) -> int:
    """Return the revision to watch from: ``since`` if it is a revision, or the first one after that time."""
    if since.isdecimal():
        if not int(since):
            raise click.UsageError("--from can't be 0: the first revision is 1.")
        return int(since)

    # In a sharded store, a point-in-time read returns the revision of a single Raft group, which may not have
    # owned these keys at that time.
    is_sharded = bool(client.shards.table().version)
    if is_sharded:
        raise CliError(
            "in a sharded store, --from must be a revision. raftkv history shows a key's revisions"
        )
    key_range: dict[str, Any] = {"prefix": prefix} if key is None else {"start": key, "end": key + b"\0"}
    # Read at that time, only to learn which revision was current.
    return client.page(**key_range, limit=1, keys_only=True, at=since).revision + 1


def _print_event(event: Event, output: str) -> None:
    if output == "json":
        print_json(event.document)
        return
    kind = click.style(event.kind, fg=COLOURS.get(event.kind))
    fields = [str(event.revision), kind, escape_text(event.key)]
    if event.item is not None:
        fields.append(escape_bytes(event.item.value))
    click.echo("\t".join(fields))
