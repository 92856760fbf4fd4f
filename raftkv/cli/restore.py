"""``raftkv restore``: create a founding member's data directory from a backup; and ``raftkv snapshot``."""

from __future__ import annotations

from pathlib import Path

import click

from raftkv.cli.cluster import Cluster
from raftkv.cli.options import output_option, with_cluster
from raftkv.cli.output import counted, reported, show, start_errors_reported
from raftkv.client.requests import Request

bump_revision_option = click.option(
    "--bump-revision",
    type=click.IntRange(min=0),
    metavar="N",
    help="Skip N revisions. N must exceed the number used since the backup. Default: derived from the clock.",
)

_BACKUP = click.argument("file", type=click.Path(exists=True, dir_okay=False, readable=True, path_type=Path))


@click.command()
@_BACKUP
@click.option(
    "--data-dir", required=True, type=click.Path(path_type=Path), help="Empty directory for the node's data."
)
@click.option("--id", "node_id", required=True, help="Id of the node, as in --cluster.")
@click.option("--cluster", required=True, help="Members of the new cluster, as for raftkv serve.")
@bump_revision_option
@click.option("--dry-run", is_flag=True, help="Check everything without writing.")
@output_option
def restore(
    *,
    file: Path,
    data_dir: Path,
    node_id: str,
    cluster: str,
    bump_revision: int | None,
    dry_run: bool,
    output: str,
) -> None:
    """Create a new cluster from the backup FILE.

    Run it once for each member in --cluster, with the same FILE. Only --id and --data-dir may differ. Then
    start all members with raftkv serve and the same --cluster.
    """
    from raftkv.cli import backup_files  # noqa: PLC0415 - slow
    from raftkv.storage.disk import OsFiles  # noqa: PLC0415
    from raftkv.storage.founding import check_empty  # noqa: PLC0415

    with start_errors_reported():
        config = backup_files.founder_config(node_id, data_dir, cluster)
        if data_dir.is_dir():
            check_empty(OsFiles(), data_dir)
        summary, survey = backup_files.checked(file, output)
        revision = backup_files.first_revision(survey.revision, bump_revision)
        by_clock = bump_revision is None
        checksum = None
        if not dry_run:
            checksum = backup_files.prepare_from_backup(
                config, file, summary, output, revision=revision, by_clock=by_clock
            )
    shown = {
        "node": node_id,
        "data_dir": str(data_dir),
        "checksum": checksum,
        "revision": revision,
        "dry_run": dry_run,
        "backup": backup_files.describe(file, summary, survey),
    }
    starts, continues = ("would start", "continue") if dry_run else ("starts", "continues")
    where = "at a new revision derived from the clock" if by_clock else f"after revision {revision}"
    text = (
        f"{node_id} {starts} with {counted(survey.keys, 'key')}, and {continues} {where} "
        f"(the backup ends at revision {survey.revision})"
    )
    if checksum is not None:
        text += f"\nchecksum {checksum}: it must be the same on all members"
    show(shown, output, text)


@click.group()
def snapshot() -> None:
    """Take snapshots, and check snapshots and backups."""


@snapshot.command()
@with_cluster("1m", "How long to wait. Then the node continues, and the exit code is 3.")
def take(cluster: Cluster, output: str) -> None:
    """Let the first endpoint write a snapshot to its disk now."""
    done = Cluster(cluster.endpoints[:1], cluster.timeout_s).call(Request("POST", "/v1/snapshot"))
    text = f"up to entry {done.get('index')} of term {done.get('term')}, {done.get('bytes'):,} bytes"
    show(done, output, text)


@snapshot.command()
@_BACKUP
@click.option(
    "--restore",
    "restores",
    is_flag=True,
    help="Also restore it to a temporary cluster of three nodes on this machine, and compare all keys.",
)
@output_option
def verify(file: Path, restores: bool, output: str) -> None:
    """Check FILE, a backup or a snapshot, and show what it contains.

    Exits with 1 if the file is damaged or incomplete.
    """
    from raftkv.cli import backup_files  # noqa: PLC0415 - slow

    restored = None
    with reported(()), start_errors_reported():
        summary, survey = backup_files.checked(file, output)
        found = backup_files.describe(file, summary, survey)
        if restores:
            from raftkv.cli.restore_drill import restore_to_temporary_cluster  # noqa: PLC0415

            restored = restore_to_temporary_cluster(file, summary, output)
            found["restored"] = restored
    text = f"""\
{counted(found["keys"], "key")} at revision {found["revision"]}
up to entry {found["index"]} of term {found["term"]}
from node {found["node"]} of cluster {found["cluster_id"]}
{found["bytes"]:,} bytes, format {found["format"]}, SHA-256 {found["sha256"]}
{click.style("intact", fg="green")}"""
    if restored is not None:
        compared = counted(restored["compared_keys"], "key")
        text += f"\nrestored to {restored['nodes']} nodes: each has the same {compared}"
        text += " (including users and roles; keys with a lease aren't compared)"
    show(found, output, text)
