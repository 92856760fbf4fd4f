"""``raftkv lease ...``: grant, renew, revoke, list and show leases."""

from __future__ import annotations

from typing import Any

import click

from raftkv.cli.cluster import Cluster
from raftkv.cli.options import cluster_options, duration_text, raw_bytes
from raftkv.cli.output import (
    counted,
    printable,
    show,
    show_rows,
)
from raftkv.client.encoding import field, read_field
from raftkv.client.requests import Request, json_request

PATH = "/v1/leases"
PAGE = 1_000

lease_argument = click.argument("lease_id", metavar="LEASE", type=click.IntRange(min=1))


@click.group()
def lease() -> None:
    """Manage leases. Keys attached to a lease are deleted when it expires."""


@lease.command()
@click.argument("ttl", callback=duration_text)
@click.option(
    "--id", "wanted", type=click.IntRange(min=1), help="Id of the lease. Default: chosen by the cluster."
)
@click.option(
    "--key",
    callback=raw_bytes,
    help="Only for a sharded store: create the lease in the shard of this key.",
)
@cluster_options
def grant(ttl: str, wanted: int | None, key: bytes | None, cluster: Cluster, output: str) -> None:
    """Create a lease, and print its id. Without renewal, it expires after TTL (30s, 5m)."""
    chosen = ({} if wanted is None else {"id": wanted}) | ({} if key is None else field("key", key))
    done = cluster.call(json_request("POST", PATH, {"ttl": ttl, **chosen}, is_write=True))
    show(done, output, str(done.get("lease")))


@lease.command()
@lease_argument
@cluster_options
def keepalive(lease_id: int, cluster: Cluster, output: str) -> None:
    """Renew LEASE."""
    done = cluster.call(Request("POST", f"{PATH}/{lease_id}/keepalive"))
    show(done, output, f"renewed lease {lease_id} for {done.get('ttl_ms')} ms")


@lease.command()
@lease_argument
@cluster_options
def revoke(lease_id: int, cluster: Cluster, output: str) -> None:
    """Revoke LEASE, and delete the keys attached to it."""
    done = cluster.call(Request("DELETE", f"{PATH}/{lease_id}", is_write=True))
    show(done, output, f"revoked lease {lease_id} and deleted {counted(done['deleted'], 'key')}")


@lease.command()
@lease_argument
@cluster_options
def get(lease_id: int, cluster: Cluster, output: str) -> None:
    """Show the remaining time of LEASE, and its keys."""
    found = cluster.get(f"{PATH}/{lease_id}")
    keys = (printable(read_field(key, "key")) for key in found.get("keys", ()))
    lines = (f"lease {lease_id}: {_left(found)} of {found.get('ttl_ms')} ms left", *keys)
    show(found, output, "\n".join(lines))


@lease.command("list")
@cluster_options
def list_leases(cluster: Cluster, output: str) -> None:
    """List all leases."""
    found: list[dict[str, Any]] = []
    after: int | None = 0
    while after is not None:
        page = cluster.get(PATH, limit=PAGE, after=after)
        found += page.get("leases", ())
        after = page.get("after")
    rows = [(str(each.get("lease")), f"{each.get('ttl_ms')} ms", _left(each)) for each in found]
    show_rows(found, output, ("lease", "ttl", "remaining"), rows, empty="no leases")


def _left(lease: dict[str, Any]) -> str:
    """A node that isn't the leader only knows an upper limit."""
    return f"{'' if lease.get('exact') else 'at most '}{lease.get('remaining_ms')} ms"
