"""``raftkv lease ...``: grant, renew, revoke, list and show leases."""

import click

from raftkv import Client
from raftkv.base.text import format_count, format_duration, format_exact_duration
from raftkv.cli.options import parse_duration_for_api, parse_raw_bytes, pass_read_client, pass_write_client
from raftkv.cli.output import escape_text, print_json_or_table, print_result
from raftkv.client.encoding import decode_bytes_field, decode_key
from raftkv.client.results import Document, LeaseInfo

_USE_VERBS = {"lock": "holds", "election": "leads", "service": "is an instance of"}
lease_argument = click.argument("lease_id", metavar="LEASE", type=click.IntRange(min=1))


@click.group()
def lease() -> None:
    """Manage leases. Keys attached to a lease are deleted when it expires."""


@lease.command()
@click.argument("ttl", callback=parse_duration_for_api)
@click.option(
    "--id",
    "requested_id",
    type=click.IntRange(min=1),
    metavar="ID",
    help="Id of the lease. Default: chosen by the cluster.",
)
@click.option(
    "--key",
    callback=parse_raw_bytes,
    metavar="KEY",
    help="Only for a sharded store: create the lease in the shard of this key.",
)
@pass_write_client
def grant(ttl: str, requested_id: int | None, key: bytes | None, client: Client, output: str) -> None:
    """Create a lease, and print its id. Without renewal, it expires after TTL (30s, 5m)."""
    result = client.grant(ttl, id=requested_id, key=key)
    print_result(result.document, output, str(result.lease))


@lease.command()
@lease_argument
@pass_write_client
def keepalive(lease_id: int, client: Client, output: str) -> None:
    """Renew LEASE, resetting its TTL."""
    result = client.keep_alive(lease_id)
    print_result(result.document, output, f"renewed lease {lease_id} for {_format_ttl(result.ttl_s)}")


@lease.command()
@lease_argument
@pass_write_client
def revoke(lease_id: int, client: Client, output: str) -> None:
    """Revoke LEASE, and delete the keys attached to it."""
    result = client.revoke(lease_id)
    print_result(
        result.document, output, f"revoked lease {lease_id} and deleted {format_count(result.deleted, 'key')}"
    )


@lease.command()
@lease_argument
@pass_read_client
def get(lease_id: int, client: Client, output: str) -> None:
    """Show the remaining time of LEASE, its locks, elections and services, and its keys."""
    info = client.lease(lease_id)
    keys = (escape_text(key) for key in info.keys)
    remaining = f"lease {lease_id}: {_format_remaining_time(info)} of {_format_ttl(info.ttl_s)} left"
    summary = ", ".join((remaining, *map(_describe_use, info.document.get("uses", ()))))
    if info.partial:
        summary += ", also holds something that you may not read"
    print_result(info.document, output, "\n".join((summary, *keys)))


@lease.command("list")
@pass_read_client
def list_leases(client: Client, output: str) -> None:
    """List all leases.

    This needs the permission to read all keys.
    """
    leases = client.leases()
    rows = [(str(info.lease), _format_ttl(info.ttl_s), _format_remaining_time(info)) for info in leases]
    print_json_or_table(
        [info.document for info in leases], output, ("lease", "ttl", "remaining"), rows, empty="no leases"
    )


def _describe_use(use: Document) -> str:
    verb = "waits for" if use["waiting"] else _USE_VERBS[use["kind"]]
    return f"{verb} the {use['kind']} {escape_text(decode_key(decode_bytes_field(use, 'name')))}"


def _format_remaining_time(lease: LeaseInfo) -> str:
    """Format a lease's remaining time, which is only an upper bound unless the leader reported it."""
    remaining = format_duration(round((lease.remaining_s or 0.0) * 1000))
    return remaining if lease.exact else f"at most {remaining}"


def _format_ttl(ttl_s: float) -> str:
    return format_exact_duration(round(ttl_s * 1000))
