"""``raftkv tenant``: managing the name prefixes that share a cluster."""

import click

from raftkv import Client
from raftkv.cli.admin.accounts import max_bytes_option, print_account_change
from raftkv.cli.options import pass_write_client
from raftkv.cli.output import print_message
from raftkv.cli.prefixes import parse_tenant


@click.group()
def tenant() -> None:
    """Manage tenants: name prefixes, such as acme/, that share the cluster."""


@tenant.command("create")
@click.argument("prefix", callback=parse_tenant)
@max_bytes_option
@pass_write_client
def create_tenant(prefix: str, max_bytes: int | None, client: Client, output: str) -> None:
    """Print a token for everything whose name begins with PREFIX.

    PREFIX ends with a slash, and covers keys, locks, queues, schedules and so on. The command creates a role
    and a user, which are both called PREFIX. Repeat it to get another token.
    """
    created = client.tenants.create(prefix, max_bytes=max_bytes)
    if not created.document["credentials_required"]:
        print_message(
            "Warning: nothing is enforced yet, because this cluster doesn't require credentials. "
            "Restart its nodes with --root-token-file.",
            err=True,
        )
    print_account_change(created, output, str(created.token))
