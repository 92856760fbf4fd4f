"""``raftkv tenant``: managing the name prefixes that share a cluster."""

import click

from raftkv import Client
from raftkv.base.text import format_count
from raftkv.cli.admin.accounts import max_bytes_option, print_account_change
from raftkv.cli.confirmation import require_confirmation
from raftkv.cli.options import pass_write_client
from raftkv.cli.output import escape_text, print_message, print_result
from raftkv.cli.prefixes import parse_tenant
from raftkv.cli.progress import show_progress_bar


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


@tenant.command("erase")
@click.argument("prefix", callback=parse_tenant)
@click.option("--dry-run", is_flag=True, help="Only show what would be erased.")
@click.option("--yes", is_flag=True, help="Don't ask for confirmation.")
@pass_write_client
def erase_tenant(prefix: str, *, dry_run: bool, yes: bool, client: Client, output: str) -> None:
    """Erase everything whose name begins with PREFIX, with its history.

    This can't be undone. PREFIX ends with a slash, and may lie inside a tenant, as acme/users/17/ does. The
    user and the role that are called PREFIX go first. The command waits while shards move. If it fails,
    repeat it.
    """
    found = client.tenants.erase(prefix, dry_run=True)
    subject = (
        f"{escape_text(prefix)}: {'its user and role, ' if found.has_accounts else ''}"
        f"{format_count(found.keys, 'key')} (with those of queues, locks and so on), and all its history"
    )
    document = {"prefix": prefix, "keys": found.keys, "has_accounts": found.has_accounts, "dry_run": dry_run}
    if dry_run:
        print_result(document, output, f"would erase {subject}")
        return
    if not yes:
        require_confirmation(f"Erase {subject}? This can't be undone.", output)
    with show_progress_bar("keys", found.keys, output) as advance:
        client.tenants.erase(prefix, on_progress=advance)
    print_result(document, output, f"erased {subject}\nCopies remain in existing backups and in logs.")
