"""The ``raftkv kubernetes`` subcommands, which the Helm chart runs as hooks."""

import time
from contextlib import suppress
from functools import partial

import click

from raftkv import RaftkvError, backup
from raftkv.backup.errors import BackupError, OnlyOneGroup
from raftkv.base.restore_fingerprint import compute_restore_fingerprint
from raftkv.base.timestamps import parse_past_time
from raftkv.cli.kubernetes.api import InClusterKubernetesClient
from raftkv.cli.kubernetes.release import HelmReleaseChange, HelmReleasePreparer
from raftkv.cli.options import combine_options, connect, parse_endpoints
from raftkv.cli.output import CliError, translate_client_errors

_TIMEOUT_S = 30.0
_ATTEMPT_TIMEOUT_S = 2.0
_POLL_INTERVAL_S = 1.0

# This replaces the standard client options. Those require the token and certificate files, which are mounted
# from Kubernetes Secrets that don't exist before installation.
_endpoints_option = click.option(
    "--endpoints",
    required=True,
    callback=parse_endpoints,
    metavar="URL",
    help="URL of the cluster's Service.",
)
_restore_options = combine_options(
    click.option("--restore-from", required=True, metavar="BACKUP", help="The same as for raftkv serve."),
    click.option("--restore-at", default="", metavar="WHEN", help="The same as for raftkv serve."),
    click.option("--restore-name", default="", metavar="TEXT", help="The same as for raftkv serve."),
)


@click.group()
def kubernetes() -> None:
    """Commands that the Helm chart runs in its pods."""


@kubernetes.command()
@click.argument("release")
@click.option(
    "--replicas", type=click.IntRange(min=0), required=True, help="Number of pods after the change."
)
@click.option("--scale", is_flag=True, help="Allow this number to change, and remove members beyond it.")
@click.option("--restore", default="", metavar="DIGEST", help="Digest of the chart's restore values.")
@click.option("--rollback", is_flag=True, help="The change is a rollback.")
@click.option(
    "--certificate-for", metavar="HOST,...", help="Create a new cluster's certificate for these names."
)
@_endpoints_option
def prepare(
    release: str,
    *,
    replicas: int,
    scale: bool,
    restore: str,
    rollback: bool,
    certificate_for: str | None,
    endpoints: tuple[str, ...],
) -> None:
    """Check and prepare a change of RELEASE.

    Before an installation, it creates any missing Secrets. Before an upgrade, it fails if a member is down.
    With --scale, it removes the members beyond --replicas, and deletes their disks.
    """
    hosts = certificate_for.split(",") if certificate_for else []
    with translate_client_errors(endpoints, "It is safe to run the upgrade again"):
        preparer = HelmReleasePreparer(
            release, InClusterKubernetesClient(), partial(connect, endpoints, _TIMEOUT_S)
        )
        change = HelmReleaseChange(
            replicas, may_scale=scale, restore_digest=restore, is_rollback=rollback, certificate_hosts=hosts
        )
        preparer.prepare_change(change)


@kubernetes.command("verify-backup")
@_restore_options
@_endpoints_option
def verify_backup(restore_from: str, restore_at: str, restore_name: str, endpoints: tuple[str, ...]) -> None:
    """Check the backup before a restore stops any member."""
    # Skip verification if the restore is already complete, because the backup may since have been deleted.
    # Ignore errors from this check, because the Secrets' files don't exist before installation.
    with suppress(click.ClickException, RaftkvError):
        fingerprint = compute_restore_fingerprint(restore_from, restore_at, restore_name)
        pending_reason = _fetch_restore_pending_reason(endpoints, fingerprint)
        if not pending_reason:
            click.echo("The cluster was already restored from this backup")
            return
    try:
        restore_time = None if restore_at in ("", "latest") else parse_past_time(restore_at)
        # A release is one cluster, so it restores only one group anyway.
        with suppress(OnlyOneGroup):
            backup.verify(restore_from, moment=restore_time)
    except (BackupError, ValueError) as error:
        raise CliError(
            f"Restore refused: {error}. Nothing was changed. Check restore.from, restore.at and s3Secret"
        ) from error
    click.echo("The backup can be restored")


@kubernetes.command("wait-for-restore")
@_restore_options
@_endpoints_option
def wait_for_restore(
    restore_from: str, restore_at: str, restore_name: str, endpoints: tuple[str, ...]
) -> None:
    """Wait until the restored cluster serves requests."""
    fingerprint = compute_restore_fingerprint(restore_from, restore_at, restore_name)
    last_reason = ""
    while reason := _fetch_restore_pending_reason(endpoints, fingerprint):
        if reason != last_reason:
            click.echo(f"Waiting for the restore: {reason}. The members' logs show its progress", err=True)
            last_reason = reason
        time.sleep(_POLL_INTERVAL_S)
    click.echo("The restored cluster serves requests")


def _fetch_restore_pending_reason(endpoints: tuple[str, ...], fingerprint: str) -> str:
    """Return the reason why the restored cluster isn't serving yet, or "" if it is.

    The restored cluster is recognized by its id, which starts with ``fingerprint``, a hash of the restore
    options.
    """
    # A client stays bound to the first cluster that it reaches, so each attempt needs a new client.
    with connect(endpoints, _ATTEMPT_TIMEOUT_S) as client:
        try:
            leader = client.members().leader
        except RaftkvError as error:
            return str(error)
        if not client.cluster_id.startswith(fingerprint):
            return "the old cluster is still responding"
        return "" if leader else "there is no leader yet"
